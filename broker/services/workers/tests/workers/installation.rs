//! Runtimes that are installed while the node runs.

use std::fs;
use std::os::unix::fs::symlink;

use fleetline_workers::Options;

use super::kit::{Node, acted, app, prefix};

#[tokio::test]
async fn a_runtime_is_used_as_soon_as_it_is_complete() {
    let later = tempfile::tempdir().unwrap();
    let later = later.path();
    let node = Node::with(|options| *options = Options::of_prefix(&options.scratch, later)).await;
    let kinds = node.workers.all_kinds();
    let kind = |name: &str| kinds.iter().find(|kind| kind.name() == name).unwrap();
    let assert_missing = || {
        for name in ["python", "node", "java"] {
            assert_eq!(kind(name).installation(), None, "{name}");
            assert!(node.workers.kinds().iter().all(|kind| kind.name() != name), "{name}");
        }
    };
    assert_missing();

    // The state before the package managers have run.
    for directory in ["python/bin", "node/node_modules", "java/lib"] {
        fs::create_dir_all(later.join(directory)).unwrap();
    }
    fs::copy(prefix().join("python/pyvenv.cfg"), later.join("python/pyvenv.cfg")).unwrap();
    symlink(prefix().join("python/bin/python"), later.join("python/bin/python")).unwrap();
    assert_missing();

    for (name, app_name) in [("python", "python_v2"), ("node", "node_v4")] {
        fs::remove_dir_all(later.join(name)).unwrap();
        symlink(prefix().join(name), later.join(name)).unwrap();
        assert!(kind(name).installation().is_some(), "{name}");
        let worker = kind(name).start(app(app_name), node.sink.clone()).await.unwrap();
        acted(worker.as_ref(), "about").await;
    }
}
