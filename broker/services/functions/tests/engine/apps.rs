//! Storing apps: versions, settings, removal, damage.

use fleetline_functions::FunctionsError;
use fleetline_hub::cluster::Cluster;
use serde_json::{Value as Json, json};

use super::fakes::{Rig, handler, outputs};

fn app() -> Json {
    json!([{ "name": "f", "bindings": [{ "type": "httpTrigger", "name": "r" }] }])
}

fn archives(rig: &Rig) -> Vec<(String, usize)> {
    rig.world.documents("fn/a/")
}

/// Parts are small enough for documents, old versions go, and removal leaves nothing.
#[tokio::test(flavor = "multi_thread")]
async fn versions() {
    let rig = Rig::new(1, 4, handler(|_, _| outputs(&[])));
    // Incompressible, so that the archive has several parts.
    let mut noise = 1u64;
    let mut draw = || {
        noise = noise.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        format!("{noise:016x}")
    };
    let text: String = (0..20_000).map(|_| draw()).collect();
    let archive = rig.archive(&app(), &json!({ "text": text }));
    assert_eq!(rig.services[0].deploy("app", archive.clone(), Default::default()).await.unwrap(), 1);
    let parts = archives(&rig);
    assert!(parts.len() > 3 && parts.iter().all(|(_, size)| *size <= 60 << 10), "{parts:?}");
    for version in 2..=7 {
        assert_eq!(rig.deploy_with("app", app(), json!({ "n": version })).await, version);
    }
    let status = rig.services[0].status("app").await.unwrap();
    let kept: Vec<u64> =
        status["versions"].as_array().unwrap().iter().map(|v| v["version"].as_u64().unwrap()).collect();
    assert_eq!((kept, &status["activeVersion"]), (vec![3, 4, 5, 6, 7], &json!(7)));
    // An archive and what is known about its functions, each.
    assert_eq!(archives(&rig).len(), 10);
    rig.services[0].rollback("app", 4).await.unwrap();
    assert_eq!(rig.services[0].status("app").await.unwrap()["activeVersion"], 4);
    assert_eq!(archives(&rig).len(), 10);
    let gone = rig.services[0].rollback("app", 1).await;
    assert!(matches!(gone, Err(FunctionsError::NotFound(_))), "{gone:?}");
    rig.services[0].delete("app").await.unwrap();
    assert_eq!(archives(&rig), []);
    assert!(matches!(rig.services[0].status("app").await, Err(FunctionsError::NotFound(_))));
    assert!(matches!(rig.services[0].delete("app").await, Err(FunctionsError::NotFound(_))));
    // Its number goes on where a name is used again.
    rig.deploy("app", app()).await;
}

/// A removed app leaves no checkpoint behind, not even one of a function that only an earlier version had.
#[tokio::test(flavor = "multi_thread")]
async fn removal_forgets_groups() {
    let rig = Rig::new(2, 4, handler(|_, _| outputs(&[])));
    let reader =
        |name: &str| json!([{ "name": name, "bindings": [{ "type": "eventHubTrigger", "name": "e" }] }]);
    for (name, group) in [("f", "$fn-app-f"), ("g", "$fn-app-g")] {
        rig.deploy("app", reader(name)).await;
        rig.world.send("d", "1");
        rig.until_processed(group, 4).await;
    }
    rig.services[0].delete("app").await.unwrap();
    for partition in 0..4 {
        assert_eq!(rig.world.checkpoint(partition, "$fn-app-f"), None);
        assert_eq!(rig.world.checkpoint(partition, "$fn-app-g"), None);
    }
}

/// A function's stored state is removed with the last version that had the function. Other functions keep theirs.
#[tokio::test(flavor = "multi_thread")]
async fn functions_of_versions_that_are_gone() {
    let rig = Rig::new(2, 4, handler(|_, _| outputs(&[])));
    let reader =
        |name: &str| json!([{ "name": name, "bindings": [{ "type": "eventHubTrigger", "name": "e" }] }]);
    rig.deploy("app", reader("old")).await;
    rig.world.send("d", "1");
    rig.until_processed("$fn-app-old", 4).await;
    for version in 2..=5 {
        assert_eq!(rig.deploy_with("app", reader("new"), json!({ "n": version })).await, version);
    }
    rig.world.send("d", "2");
    rig.until_processed("$fn-app-new", 4).await;
    let left = |group| (0..4).any(|partition| rig.world.checkpoint(partition, group).is_some());
    assert!(left("$fn-app-old") && left("$fn-app-new"));
    rig.world.put_document("fn/s/app/old/0/key", b"state");
    rig.world.put_document("fn/s/app/new/0/key", b"state");
    rig.deploy_with("app", reader("new"), json!({ "n": 6 })).await;
    rig.world.until(|| !left("$fn-app-old") && rig.world.documents("fn/s/app/old/").is_empty()).await;
    assert!(left("$fn-app-new") && rig.world.documents("fn/s/app/new/").len() == 1);
}

/// Parts of an archive whose deploy was cut off are removed when somebody deploys later; those of one that goes on
/// stay.
#[tokio::test(flavor = "multi_thread")]
async fn archives_that_nobody_names() {
    let rig = Rig::new(1, 4, handler(|_, _| outputs(&[])));
    rig.deploy("app", app()).await;
    let named = archives(&rig).len();
    for part in 0..40 {
        rig.world.put_document(&format!("fn/a/00ff-1/{part:04}"), &[7; 50 << 10]);
    }
    rig.deploy("other", app()).await;
    assert_eq!(archives(&rig).len(), 2 * named + 40);
    rig.world.advance(std::time::Duration::from_secs(2 * 60 * 60));
    rig.deploy("third", app()).await;
    rig.world.until(|| archives(&rig).len() == 3 * named).await;
}

/// Every node hosts an app, also one that was away when it was deployed.
#[tokio::test(flavor = "multi_thread")]
async fn other_nodes() {
    let rig = Rig::new(3, 4, handler(|_, _| outputs(&[])));
    rig.deploy("app", app()).await;
    for service in &rig.services {
        let hosted = rig.world.until(|| service.list()["apps"][0]["functions"] == 1);
        // This limit only catches hangs.
        let hosted = tokio::time::timeout(std::time::Duration::from_secs(300), hosted).await;
        assert!(hosted.is_ok(), "a node doesn't host the app: {}", service.list());
        let app = &service.list()["apps"][0];
        assert_eq!((&app["name"], &app["activeVersion"]), (&json!("app"), &json!(1)));
    }
}

/// An unusable app is refused before anything is stored.
#[tokio::test(flavor = "multi_thread")]
async fn refusals() {
    let rig = Rig::new(1, 4, handler(|_, _| outputs(&[])));
    let service = &rig.services[0];
    let archive = rig.archive(&app(), &json!({}));
    let refused = |found: Result<u64, FunctionsError>, part: &str| {
        let text = found.unwrap_err().to_string();
        assert!(text.contains(part), "{text}");
    };
    refused(service.deploy("Bad Name", archive.clone(), Default::default()).await, "not a valid app name");
    refused(service.deploy("app", "no archive".into(), Default::default()).await, "archive can't be used");
    let twice = json!([{ "name": "f", "bindings": [] }, { "name": "F", "bindings": [] }]);
    refused(
        service.deploy("app", rig.archive(&twice, &json!({})), Default::default()).await,
        "two functions",
    );
    *rig.workers.broken.lock() = Some("SyntaxError: line 3".into());
    refused(service.deploy("app", archive.clone(), Default::default()).await, "SyntaxError: line 3");
    *rig.workers.broken.lock() = None;
    assert_eq!(archives(&rig), []);
    assert_eq!(service.list(), json!({ "apps": [] }));
    let many = (0..300).map(|n| (format!("S{n}"), String::new())).collect();
    service.deploy("app", archive, Default::default()).await.unwrap();
    assert!(matches!(service.set_settings("app", many).await, Err(FunctionsError::TooLarge(_))));
    let bad = [("A=B".to_owned(), String::new())].into();
    assert!(matches!(service.set_settings("app", bad).await, Err(FunctionsError::Invalid(_))));
}

/// A setting that is changed while a version is being deployed leaves that version active, on whichever node; and a
/// rollback leaves settings as they are.
#[tokio::test(flavor = "multi_thread")]
async fn changes_at_the_same_time() {
    let rig = Rig::new(2, 1, handler(|_, _| outputs(&[])));
    let settings = |value: &str| [("A".to_owned(), value.to_owned())].into();
    let found = || -> (Json, Json) {
        let setting = rig.world.node(1).setting("function-app/app");
        let manifest: Json = serde_json::from_slice(&setting.value).unwrap();
        (manifest["active"].clone(), manifest["settings"].clone())
    };
    // The first change has begun, and waits for its worker while the second one is made.
    let held = |node: u64| {
        let starts = rig.workers.starts();
        rig.workers.held_node.send_replace(node);
        let world = rig.world.clone();
        let workers = rig.workers.clone();
        async move { world.until(|| workers.starts() > starts).await }
    };
    rig.deploy("app", app()).await;
    let begun = held(2);
    let second = async {
        begun.await;
        assert_eq!(rig.deploy_with("app", app(), json!({ "version": "2.0" })).await, 2);
        rig.workers.held_node.send_replace(0);
    };
    let (set, ()) = tokio::join!(rig.services[1].set_settings("app", settings("b")), second);
    assert_eq!((set, found()), (Ok(()), (json!(2), json!({ "A": "b" }))));

    let begun = held(1);
    let second = async {
        begun.await;
        rig.services[1].set_settings("app", settings("c")).await.unwrap();
        rig.workers.held_node.send_replace(0);
    };
    let (rolled_back, ()) = tokio::join!(rig.services[0].rollback("app", 1), second);
    assert_eq!((rolled_back, found()), (Ok(()), (json!(1), json!({ "A": "c" }))));
}

/// An app that needs a setting while it is loaded gets it with its first deployment; it stays with the next.
#[tokio::test(flavor = "multi_thread")]
async fn settings_come_with_the_archive() {
    let rig = Rig::new(1, 1, handler(|_, _| outputs(&[])));
    *rig.workers.needed.lock() = Some("LIMIT".into());
    let service = &rig.services[0];
    let archive = rig.archive(&app(), &json!({}));
    let refused = service.deploy("app", archive.clone(), Default::default()).await.unwrap_err().to_string();
    assert!(refused.contains("KeyError: LIMIT"), "{refused}");
    let with = |name: &str| [(name.to_owned(), "1".to_owned())].into();
    assert!(matches!(
        service.deploy("app", archive.clone(), with("A=B")).await,
        Err(FunctionsError::Invalid(_))
    ));
    assert_eq!(service.deploy("app", archive.clone(), with("LIMIT")).await.unwrap(), 1);
    assert_eq!(service.deploy("app", archive, with("OTHER")).await.unwrap(), 2);
}

/// One function that doesn't load, or has a trigger or an output that isn't known, leaves the others; all say why.
#[tokio::test(flavor = "multi_thread")]
async fn broken_functions() {
    let rig = Rig::new(1, 1, handler(|_, _| outputs(&[])));
    let functions = json!([
        { "name": "good", "bindings": [{ "type": "httpTrigger", "name": "r", "route": "x/{id}" }] },
        { "name": "unloaded", "bindings": [{ "type": "httpTrigger", "name": "r" }], "loadError": "ImportError" },
        { "name": "kafka", "bindings": [{ "type": "kafkaTrigger", "name": "b" }] },
        { "name": "queue", "bindings": [
            { "type": "eventHubTrigger", "name": "e" }, { "type": "serviceBus", "direction": "OUT", "name": "q" },
        ] },
    ]);
    rig.deploy("app", functions).await;
    while rig.services[0].list()["apps"][0]["functions"] != 4 {
        tokio::task::yield_now().await;
    }
    rig.services[0].set_enabled("app", "good", false).await.unwrap();
    let mut status = Json::Null;
    while status["functions"][0]["state"] != "disabled" {
        status = rig.services[0].status("app").await.unwrap();
        tokio::task::yield_now().await;
    }
    let found: Vec<(&str, &str)> = status["functions"]
        .as_array()
        .unwrap()
        .iter()
        .map(|function| {
            (function["state"].as_str().unwrap(), function["reason"].as_str().unwrap_or_default())
        })
        .collect();
    let expected = [
        ("disabled", ""),
        ("broken", "ImportError"),
        ("broken", "triggers of type kafkaTrigger are not supported"),
        (
            "broken",
            "output q is of type serviceBus, which isn't supported; outputs can be twin, command, eventHub, mqtt, signalR, http, \
             blob, queue, table, cosmosDB, eventGrid",
        ),
    ];
    assert_eq!(found, expected);
}

/// An app that is being written: loaded from its folder, and again when a file changes.
#[tokio::test(flavor = "multi_thread")]
async fn local_development() {
    let rig = Rig::new(1, 1, handler(|_, _| outputs(&[])));
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, text: String| std::fs::write(folder.path().join(name), text).unwrap();
    let function =
        |name: &str| json!([{ "name": name, "bindings": [{ "type": "httpTrigger", "name": "r" }] }]);
    write("functions.json", function("one").to_string());
    write("local.settings.json", json!({ "Values": { "A": "b" } }).to_string());
    let (lines, mut printed) = tokio::sync::mpsc::unbounded_channel();
    let print = std::sync::Arc::new(move |line: &fleetline_functions::KeptLine| {
        let _ = lines.send(line.message.clone());
    });
    let task = tokio::spawn(rig.services[0].clone().run_local(
        "dev",
        folder.path().to_owned(),
        Default::default(),
        print,
    ));
    assert_eq!(printed.recv().await.unwrap(), "loaded 1 functions: one");
    assert!(printed.recv().await.unwrap().starts_with("functions that need a key accept ?code="));
    write("functions.json", function("another").to_string());
    assert_eq!(printed.recv().await.unwrap(), "files have changed, the app is loaded again");
    assert_eq!(printed.recv().await.unwrap(), "loaded 1 functions: another");
    write("functions.json", "[{".to_owned());
    assert_eq!(printed.recv().await.unwrap(), "files have changed, the app is loaded again");
    task.abort();
    let bad = rig.services[0]
        .clone()
        .run_local("Bad Name", folder.path().to_owned(), Default::default(), std::sync::Arc::new(|_| {}))
        .await;
    assert!(matches!(bad, Err(FunctionsError::Invalid(_))));
}
