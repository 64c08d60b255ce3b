//! Apps are isolated from each other and from the node. They can't read settings and files, connect to internal ports,
//! or fill the disk.
//!
//! Everything that they try to get at belongs to the test: its own listeners on loopback, its own workers.

use std::net::TcpListener;
use std::process::Command;
use std::sync::Arc;

use fleetline_worker::{Outcome, Value};
use fleetline_workers::{APP, AppFolder, Options, RunAs, Worker, WorkerError, Workers};

use crate::integration::kit::{LONG, Node, act, acted, acted_json, acted_when_up, prefix, with_settings};

const PYTHON: &str = r#"
import os
import socket
import azure.functions as func

app = func.FunctionApp()

@app.generic_trigger(arg_name="command", type="commandTrigger")
@app.generic_output_binding(arg_name="$return", type="answer")
def act(command: str):
    what, _, rest = command.partition(" ")
    try:
        if what == "read":
            return open(rest, errors="replace").read()
        if what == "write":
            with open(rest, "w") as file:
                file.write("text")
            os.remove(rest)
            return "written"
        if what == "list":
            return " ".join(os.listdir(rest))
        if what == "connect":
            socket.create_connection(("127.0.0.1", int(rest))).close()
            return "connected"
    except PermissionError:
        return "closed"
    for number in range(1 << 30):
        with open(f"{os.environ['HOME']}/{number}", "wb") as file:
            file.write(b"x" * (1 << 20))
"#;

const NODE: &str = r#"
const { app, output, trigger } = require('@azure/functions');
const { connect } = require('net');

app.generic('act', {
  trigger: trigger.generic({ type: 'commandTrigger', name: 'command' }),
  return: output.generic({ type: 'answer' }),
  handler: (command) => new Promise((resolve) => {
    const socket = connect(Number(command.split(' ')[1]), '127.0.0.1');
    socket.on('connect', () => { socket.destroy(); resolve('connected'); });
    socket.on('error', (error) => resolve(error.code === 'EACCES' ? 'closed' : error.message));
  }),
});
"#;

/// An app that does what it is told, in a folder of its own.
fn scripted_app(folder: &std::path::Path, settings: &[(&str, &str)]) -> AppFolder {
    use std::os::unix::fs::PermissionsExt;
    std::fs::set_permissions(folder, std::fs::Permissions::from_mode(0o755)).unwrap();
    AppFolder { root: folder.to_owned(), ..with_settings("python_v2", settings) }
}

fn python(settings: &[(&str, &str)]) -> (tempfile::TempDir, AppFolder) {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("function_app.py"), PYTHON).unwrap();
    let app = scripted_app(folder.path(), settings);
    (folder, app)
}

async fn reply_to(worker: &dyn Worker, command: &str) -> String {
    match acted(worker, command).await {
        Value::Text(text) => text,
        other => panic!("{command}: {other:?}"),
    }
}

/// One app sees neither the settings of another one nor its files, with names of their own and without.
#[tokio::test]
async fn apps_are_apart() {
    for names in [["one", "two"], ["", ""]] {
        let node = Node::start().await;
        let named = |at: usize| (!names[at].is_empty()).then_some((APP, names[at]));
        let settings: Vec<_> = named(0).into_iter().chain([("PASSWORD", "of the first")]).collect();
        let first = node.try_app(with_settings("python_v2", &settings)).await.unwrap();
        let about = acted_json(&*first, "about").await;
        let home = about["environment"]["HOME"].as_str().unwrap();
        let (_folder, second) = python(&named(1).into_iter().collect::<Vec<_>>());
        let second = node.try_app(second).await.unwrap();
        assert!(reply_to(&*second, "read /proc/self/environ").await.contains("HOME="), "it can read its own");
        for command in
            [format!("read /proc/{}/environ", about["pid"]), format!("list {home}"), "list /tmp".into()]
        {
            assert_eq!(reply_to(&*second, &command).await, "closed", "{command}");
        }
        if rustix::process::geteuid().is_root() {
            assert_eq!(about["uid"] == 65534, names[0].is_empty());
        }
    }
}

/// With the data below `/tmp`, an app of another user can write to `/tmp`. No app can read or change the data, not even
/// files whose own mode allows it.
#[tokio::test]
async fn data_below_tmp_stays_closed() {
    for run_as in [RunAs::Auto, RunAs::Confined] {
        let data = tempfile::tempdir_in("/tmp").unwrap();
        let path = |name: &str| data.path().join(name);
        for (name, file) in [("own", "function_app.py"), ("other", "secret.py")] {
            let app = path("functions/apps").join(name);
            std::fs::create_dir_all(&app).unwrap();
            std::fs::write(app.join(file), PYTHON).unwrap();
        }
        std::fs::write(path("node.json"), "{}").unwrap();
        let options = Options { run_as, ..Options::of_prefix(&path("functions/workers"), &prefix()) };
        let workers = Workers::start_for_node(options, data.path()).await.unwrap();
        let app = scripted_app(&path("functions/apps/own"), &[(APP, "own")]);
        let node = Node { scratch: tempfile::tempdir().unwrap(), workers, sink: Arc::default() };
        let worker = node.try_app(app).await.unwrap();

        let is_other_user = run_as == RunAs::Auto && rustix::process::geteuid().is_root();
        let in_tmp = reply_to(&*worker, &format!("write {}.txt", data.path().display())).await;
        assert_eq!(in_tmp, if is_other_user { "written" } else { "closed" });
        for (verb, name) in [
            ("read", "node.json"),
            ("read", "functions/apps/other/secret.py"),
            ("write", "new"),
            ("list", ""),
        ] {
            let command = format!("{verb} {}", path(name).display());
            assert_eq!(reply_to(&*worker, &command).await, "closed", "{run_as:?}: {command}");
        }
    }
}

/// Node looks for a `package.json` in the directories above an app that has none.
#[tokio::test]
async fn a_node_app_starts_below_another_project() {
    let project = tempfile::tempdir().unwrap();
    let root = project.path().join("apps/own");
    std::fs::create_dir_all(&root).unwrap();
    std::fs::write(root.join("index.js"), NODE).unwrap();
    std::fs::write(project.path().join("package.json"), "{}").unwrap();
    let node = Node::with(|options| options.run_as = RunAs::Confined).await;
    let worker = node.workers.node().start(scripted_app(&root, &[]), node.sink.clone()).await.unwrap();
    assert_eq!(worker.functions()[0].metadata.name, "act");
}

/// When memory runs out, the kernel kills a worker and not the node.
#[tokio::test]
async fn workers_are_killed_first() {
    let node = Node::start().await;
    let (_folder, app) = python(&[]);
    let worker = node.try_app(app).await.unwrap();
    assert_eq!(reply_to(&*worker, "read /proc/self/oom_score_adj").await, "1000\n");
}

/// An app with a name doesn't reach what this process listens on, unless its setting says so; one without, which was
/// deployed before there were names, does.
#[tokio::test]
async fn ports_of_the_node_are_closed() {
    let node = Node::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let command = format!("connect {}", listener.local_addr().unwrap().port());
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("package.json"), r#"{ "name": "scripted", "main": "index.js" }"#)
        .unwrap();
    std::fs::write(folder.path().join("index.js"), NODE).unwrap();
    for (settings, expected) in [
        (&[(APP, "a")][..], "closed"),
        (&[(APP, "a"), ("FLEETLINE_NETWORK", "all")], "connected"),
        (&[], "closed"),
    ] {
        let (_folder, python) = python(settings);
        for app in [python, scripted_app(folder.path(), settings)] {
            let worker = node.try_app(app).await.unwrap();
            assert_eq!(reply_to(&*worker, &command).await, expected, "{settings:?}");
        }
    }
}

/// The addresses that the launchers block. No test may connect to them, so the launchers are asked instead.
#[test]
fn addresses_that_are_closed() {
    let launchers = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("launchers");
    let rows = [
        ("169.254.7.7", 80, true),
        ("::ffff:169.254.7.7", 80, true),
        ("fe80::7", 80, true),
        ("127.0.0.1", 443, true),
        ("::ffff:127.0.0.1", 443, true),
        ("::1", 443, true),
        ("0.0.0.0", 443, true),
        ("127.0.0.1", 5432, false),
        ("192.0.2.1", 80, false),
    ];
    let asked: Vec<String> = rows.iter().map(|(address, port, _)| format!("['{address}',{port}]")).collect();
    let asked = format!("[{}]", asked.join(","));
    let expected: String = rows.iter().map(|(.., closed)| if *closed { '1' } else { '0' }).collect();
    let python = format!(
        "from fleetline_worker.network import is_closed\nprint(''.join(str(int(is_closed(*one, {{443}}))) for one in {asked}))"
    );
    let node = format!(
        "const {{ isClosed }} = require('./network.js');\nconsole.log({asked}.map((one) => Number(isClosed(...one, new Set([443])))).join(''))"
    );
    for (program, flags, script, folder) in [
        (prefix().join("python/bin/python"), &["-B", "-c"][..], python, "python"),
        ("node".into(), &["-e"], node, "node"),
    ] {
        let done = Command::new(program)
            .args(flags)
            .arg(script)
            .current_dir(launchers.join(folder))
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&done.stdout);
        assert_eq!(stdout.trim(), expected, "{folder}: {}", String::from_utf8_lossy(&done.stderr));
    }
}

/// An app that writes for ever is ended, and its files are gone with it.
#[tokio::test]
async fn the_disk_is_bounded() {
    let node = Node::with(|options| options.disk = 32 << 20).await;
    let (_folder, app) = python(&[(APP, "a")]);
    let worker: Arc<dyn Worker> = node.try_app(app).await.unwrap();
    match worker.invoke(act("fill"), LONG).await {
        Err(WorkerError::Exited { reason }) => {
            assert!(reason.contains("exceeded its disk limit"), "{reason}")
        }
        other => panic!("{other:?}"),
    }
    let answer = acted_when_up(&*worker, "list /usr").await;
    assert!(matches!(&answer, Value::Text(text) if text.contains("bin")), "{answer:?}");
}

/// One file that grows for ever ends at the limit of the system, or the watch over the disk is faster.
#[tokio::test]
async fn a_file_is_bounded() {
    let node = Node::with(|options| options.disk = 512 << 10).await;
    let (_folder, app) = python(&[]);
    let worker = node.try_app(app).await.unwrap();
    match worker.invoke(act("fill"), LONG).await {
        Ok(result) => assert!(
            matches!(&result.outcome, Outcome::Failure(error) if error.message.contains("File too large")),
            "{result:?}"
        ),
        Err(WorkerError::Exited { reason }) => {
            assert!(reason.contains("exceeded its disk limit"), "{reason}")
        }
        Err(error) => panic!("{error:?}"),
    }
}
