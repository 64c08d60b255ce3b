//! Apps of earlier releases keep the meaning of their bindings, or are paused, until their owners edit them.

use std::collections::BTreeMap;

use fleetline_access::Principal;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::named_streams::{self, StreamRetention};
use fleetline_runtime::Service;
use fleetline_runtime::discards::Consent;
use fleetline_runtime::resources::{Entry, Plan, Resources};
use fleetline_settings::hub_file::apps::FUNCTION_APPS;
use fleetline_settings::{hub_file, migration};
use futures::StreamExt;
use serde_json::{Value as Json, json};

use super::deployments::settings;
use super::fakes::{Rig, classic, handler, outputs};
use crate::config::expression::Scope;
use crate::error::FunctionsError;
use crate::storage::APP_BLOBS;
use crate::storage::archive_file::ArchiveFile;

const COMPATIBILITY: &str = "FLEETLINE_COMPATIBILITY";
const NAME_FIRST: &str = "FLEETLINE_EVENT_HUB_NAME_FIRST";
const STORE: (&str, &str) = ("Store", "BlobEndpoint=http://127.0.0.1:1;SharedAccessSignature=sig=secret");
const HUB: (&str, &str) = ("Hub", "Endpoint=sb://hub.example/;EntityPath=hub");
const OUTDATED: &str = "function-binding-outdated";
const PAUSED: &str = "function-paused";
const SENDER: &str = "last/{SystemProperties.iothub-connection-device-id}";

/// A function that reads an event hub, and writes a blob.
fn keeper(event_hub: &str, path: &str) -> Json {
    json!([{ "name": "f", "bindings": [
        { "type": "eventHubTrigger", "name": "e", "eventHubName": event_hub, "connection": "Hub" },
        { "type": "blob", "direction": "out", "name": "out", "path": path, "connection": "Store" },
    ] }])
}

/// The marks of a version with Azure's rules of release 0.5.0.
fn azure() -> Json {
    json!({ "isJudged": true, "isHeld": true, "hasExternalBindings": true, "hasLevel4Rules": true })
}

/// A hub with the stream `orders`.
async fn rig() -> Rig {
    let rig = Rig::new(1, 1, handler(|_, _| outputs(&[])));
    named_streams::create(rig.world.node(1).as_ref(), "orders", 1, StreamRetention::default()).await.unwrap();
    rig
}

async fn upgraded(functions: &Json, marks: Json, pairs: &[(&str, &str)]) -> Rig {
    let rig = rig().await;
    rig.store_old("app", functions, marks, pairs).await;
    rig
}

async fn deploy(rig: &Rig, functions: &Json, pairs: &[(&str, &str)], is_forced: bool) -> Result<(), String> {
    let deployer = &rig.services[0].deployer;
    let pieces = futures::stream::iter([Ok::<_, FunctionsError>(rig.archive(functions, &json!({})))]).boxed();
    let archive = ArchiveFile::receive(&deployer.core.options.scratch, 1 << 20, pieces).await.unwrap();
    let deployed = deployer.deploy_file("app", archive, settings(pairs), is_forced, Consent::Given).await;
    deployed.map(drop).map_err(|error| error.to_string())
}

/// Applies an entry of a hub file, with these functions as its source.
async fn apply(rig: &Rig, functions: &Json, mut value: Json) {
    let apps = &rig.services[0].deployer;
    let upload = APP_BLOBS.put(&*apps.core.devices, &rig.archive(functions, &json!({}))).await.unwrap();
    value["source"] = json!(upload);
    let current = apps.read("app").await.unwrap();
    let plan = Plan {
        principal: Principal::Anonymous,
        consent: Consent::Given,
        settings: apps.core.devices.settings(),
        entries: BTreeMap::new(),
        pruned: BTreeMap::new(),
        offers: Default::default(),
    };
    let entry = Entry { name: "app", value: &value, current: current.as_ref() };
    let planned = apps.check(entry, &plan).await.unwrap();
    apps.write(entry).await.unwrap();
    assert_eq!(apps.read("app").await.unwrap().unwrap().value["settings"], planned["settings"]);
}

/// The app's entry in an export, as a hub reads it again.
async fn exported(rig: &Rig) -> Json {
    let entries = rig.services[0].deployer.list("").await.unwrap().entries;
    let mut section = hub_file::exported(&FUNCTION_APPS, &Json::from_iter(entries), true);
    migration::read_section(FUNCTION_APPS.name, &mut section, &|_| Vec::new());
    section["app"].take()
}

/// The function `f` as the node runs it.
#[derive(Debug, PartialEq)]
struct Running {
    event_hub: String,
    path: String,
    issues: Vec<String>,
}

/// Waits until the node runs the stored revision.
async fn running(rig: &Rig) -> Running {
    let service = &rig.services[0];
    let hosted = || service.deployer.apps.get("app").filter(|app| !app.is_replaced());
    rig.world.until(|| hosted().is_some()).await;
    let app = hosted().unwrap();
    let bindings = &app.function("f").unwrap().metadata.bindings;
    let text = |name| bindings.iter().find_map(|binding| binding.text(name)).unwrap_or_default().to_owned();
    let issues = service.health_issues().into_iter().map(|issue| issue.id).collect();
    Running { event_hub: text("eventHubName"), path: text("path"), issues }
}

fn expected(event_hub: &str, path: &str, issues: &[&str]) -> Running {
    let issues = issues.iter().map(|id| (*id).to_owned()).collect();
    Running { event_hub: event_hub.to_owned(), path: path.to_owned(), issues }
}

fn stored_settings(rig: &Rig) -> Json {
    serde_json::from_slice::<Json>(&rig.views[0].setting("function-app/app").value).unwrap()["settings"]
        .take()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_app_whose_bindings_mean_the_same_just_runs() {
    let path = "last/{deviceId}/{DateTime:yyyy-MM-ddTHH}/{{DateTime}}";
    let functions = keeper("", path);
    let rig = upgraded(&functions, classic(), &[STORE, HUB, (COMPATIBILITY, "classic")]).await;
    assert_eq!(running(&rig).await, expected("", path, &[]));
    assert_eq!(rig.services[0].deployer.settings("app").unwrap(), settings(&[STORE, HUB]));
    deploy(&rig, &functions, &[], false).await.unwrap();
    assert_eq!(running(&rig).await, expected("", path, &[]));
    // A node of release 0.5.0 would follow the setting.
    assert_eq!(stored_settings(&rig), json!(settings(&[STORE, HUB])));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_settings_that_chose_rules_are_refused() {
    let (rig, functions) = (rig().await, keeper("", SENDER));
    deploy(&rig, &functions, &[STORE], false).await.unwrap();
    for removed in [(COMPATIBILITY, "azure"), (NAME_FIRST, "true")] {
        assert!(deploy(&rig, &functions, &[removed], false).await.unwrap_err().contains("no longer exists"));
        let refused = rig.services[0].set_settings("app", settings(&[STORE, removed])).await.unwrap_err();
        assert!(refused.to_string().contains("no longer exists"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn classic_times_keep_their_values() {
    let object = |value: Json| value.as_object().cloned().unwrap().into();
    let scope = Scope {
        metadata: object(json!({ "EnqueuedTimeUtc": "2026-01-02T05:12:05.3720000Z" })),
        body: object(json!({ "dateTime": "noon" })),
        now_ms: 1_795_500_938_123,
        ..Scope::default()
    };
    for (written, value) in [
        ("{DateTime}", "2026-11-24T06-15-38Z"),
        ("{ SYS.UTCNOW }", "2026-11-24T06:15:38.1230000Z"),
        ("{EnqueuedTimeUtc}", "2026-01-02T05:12:05.3720000Z"),
        ("{DateTime:yyyy-M-ddd'x' dddd}", "2026-M-24d'x' 2424"),
        ("{sys.utcNow:o}", "o"),
    ] {
        let rig = upgraded(&keeper("", "all/%NAME%"), classic(), &[STORE, ("NAME", written)]).await;
        let Running { path, issues, .. } = running(&rig).await;
        assert_eq!(scope.expand_external(&path, |_, value| Ok(value)).unwrap(), format!("all/{value}"));
        assert_eq!(issues, [OUTDATED], "{written}");
        // Both edits that the issue names are accepted, and end the issue.
        let todo = rig.services[0].health_issues().remove(0).todo;
        for edit in todo.split("with ").skip(1) {
            let name = &edit[..=edit.find('}').unwrap()];
            rig.services[0].rollback("app", 1).await.unwrap();
            deploy(&rig, &keeper("", &format!("all/{name}")), &[], false).await.unwrap();
            assert_eq!(running(&rig).await, expected("", &format!("all/{name}"), &[]));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outdated_binding_keeps_its_meaning_through_every_change() {
    let mut of_stream = classic();
    of_stream["namedStreams"] = json!(["orders"]);
    let mut name_first = of_stream.clone();
    name_first["hasLevel4Rules"] = true.into();
    let kept_time = "all/{sys.utcNow:yyyy-MM-ddTHH-mm-ssZ}";
    for (marks, chosen, functions, meaning) in [
        (
            classic(),
            (COMPATIBILITY, "classic"),
            keeper("", "all/{DateTime}"),
            expected("", kept_time, &[OUTDATED]),
        ),
        (
            of_stream,
            (COMPATIBILITY, "inherited"),
            keeper("orders", SENDER),
            expected("orders", SENDER, &[OUTDATED]),
        ),
        (name_first, (NAME_FIRST, "true"), keeper("orders", SENDER), expected("orders", SENDER, &[OUTDATED])),
        (
            azure(),
            (COMPATIBILITY, "azure"),
            keeper("", "last/{DEVICEID}"),
            expected("", "last/{DEVICEID}", &[OUTDATED]),
        ),
    ] {
        let rig = upgraded(&functions, marks, &[STORE, HUB, chosen]).await;
        assert_eq!(running(&rig).await, meaning);
        let mut renamed = functions.clone();
        renamed[0]["name"] = "g".into();
        for (source, is_forced) in [(&functions, false), (&functions, true), (&renamed, false)] {
            let refused = deploy(&rig, source, &[], is_forced).await.unwrap_err();
            assert!(refused.contains("would change their meaning"), "{refused}");
        }
        rig.services[0].set_settings("app", settings(&[STORE, HUB, ("A", "1")])).await.unwrap();
        assert_eq!(running(&rig).await, meaning);
        let mut changed = functions.clone();
        changed[0]["comment"] = "another archive".into();
        for source in [&functions, &changed] {
            apply(&rig, source, json!({ "settings": settings(&[STORE, HUB]) })).await;
            assert_eq!(running(&rig).await, meaning);
        }
        // A version that fails to load doesn't make the hub forget.
        deploy(&rig, &json!([]), &[], true).await.unwrap();
        assert!(deploy(&rig, &functions, &[], false).await.is_err());

        deploy(&rig, &keeper("orders", SENDER), &[("Hub", "Endpoint=sb://hub.example/")], false)
            .await
            .unwrap();
        assert_eq!(running(&rig).await, expected("orders", SENDER, &[]));
        rig.services[0].rollback("app", 1).await.unwrap();
        assert_eq!(running(&rig).await, meaning);

        // On a new hub, the file is the only evidence. That holds for an old file and for today's export.
        let old_file = json!({ "settings": settings(&[STORE, HUB]), "$formerRules": settings(&[chosen]) });
        for entry in [old_file, exported(&rig).await] {
            let new = self::rig().await;
            apply(&new, &functions, entry).await;
            assert_eq!(running(&new).await, meaning);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_file_moves_no_binding_after_the_edit_was_deployed() {
    let (rig, functions) = (rig().await, keeper("orders", SENDER));
    apply(&rig, &functions, json!({ "settings": settings(&[STORE, ("Hub", "Endpoint=sb://hub.example/")]) }))
        .await;
    assert_eq!(running(&rig).await, expected("orders", SENDER, &[]));
    assert_eq!(exported(&rig).await["$formerRules"], Json::Null);
    let old_file =
        json!({ "settings": settings(&[STORE, HUB]), "$formerRules": { COMPATIBILITY: "classic" } });
    for _ in 0..2 {
        apply(&rig, &functions, old_file.clone()).await;
        assert_eq!(running(&rig).await, expected("orders", SENDER, &[OUTDATED]));
    }
    assert_eq!(rig.services[0].deployer.store.manifest("app").unwrap().active, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_entity_path_that_returns_moves_no_binding_of_an_old_version() {
    for (mut marks, chosen) in [(classic(), (COMPATIBILITY, "classic")), (azure(), (NAME_FIRST, "true"))] {
        marks["namedStreams"] = json!(["orders"]);
        let rig = upgraded(&keeper("orders", SENDER), marks, &[STORE, HUB, chosen]).await;
        for (hub, issues) in [(("Hub", "Endpoint=sb://hub.example/"), &[][..]), (HUB, &[OUTDATED])] {
            rig.services[0].set_settings("app", settings(&[STORE, hub])).await.unwrap();
            assert_eq!(running(&rig).await, expected("orders", SENDER, issues));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_binding_can_move_to_the_event_hub_of_its_connection() {
    let mut marks = classic();
    marks["namedStreams"] = json!(["orders"]);
    let rig = upgraded(&keeper("orders", SENDER), marks, &[STORE, HUB]).await;
    deploy(&rig, &keeper("messages/events", SENDER), &[], false).await.unwrap();
    assert_eq!(running(&rig).await, expected("messages/events", SENDER, &[]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_pauses_at_the_first_body_that_names_another_device() {
    let bodies = [r#"{"n":1}"#, r#"{"deviceId":"d"}"#, r#"{"DEVICEID":"other"}"#, r#"{"n":4}"#];
    let rig = upgraded(&keeper("", "last/{deviceId}"), azure(), &[STORE]).await;
    assert_eq!(running(&rig).await.issues, [OUTDATED]);
    bodies.into_iter().for_each(|body| rig.world.send("d", body));
    let service = &rig.services[0];
    // The pause recurs when the app is loaded again.
    for value in ["1", "2"] {
        rig.world.until(|| service.health_issues().iter().any(|issue| issue.id == PAUSED)).await;
        rig.world.until(|| rig.world.checkpoint(0, "$fn-app-f") == Some(2)).await;
        assert_eq!(rig.workers.bodies(), bodies[..2]);
        assert!(service.health_issues()[0].todo.contains(&SENDER["last/".len()..]));
        service.set_settings("app", settings(&[STORE, ("A", value)])).await.unwrap();
        running(&rig).await;
    }
    deploy(&rig, &keeper("", SENDER), &[], false).await.unwrap();
    rig.until_processed("$fn-app-f", 1).await;
    assert_eq!(rig.workers.bodies(), bodies);
    assert!(running(&rig).await.issues.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_sender_pauses_only_a_function_that_could_overwrite_data() {
    let rig = upgraded(&keeper("", "all/{deviceId}/{rand-guid}"), azure(), &[STORE]).await;
    rig.world.send("d", r#"{"deviceId":"other"}"#);
    rig.until_processed("$fn-app-f", 1).await;
    assert_eq!(running(&rig).await.issues, [OUTDATED]);
    let mut by_route = keeper("", "last/{deviceId}");
    by_route[0]["bindings"][0] = json!({ "type": "httpTrigger", "name": "r", "route": "{deviceId}" });
    assert!(running(&upgraded(&by_route, azure(), &[STORE]).await).await.issues.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unresolved_name_stays_the_telemetry_unless_it_mixed_sources() {
    let reader = |name: &str| json!([{ "name": "f", "bindings": [{ "type": "eventHubTrigger", "name": "e", "eventHubName": name }] }]);
    assert_eq!(
        running(&upgraded(&reader("src"), json!({}), &[]).await).await,
        expected("messages/events", "", &[])
    );

    let rig = upgraded(&reader("orders"), json!({}), &[]).await;
    assert_eq!(running(&rig).await, expected("messages/events", "", &[OUTDATED]));
    assert!(deploy(&rig, &reader("orders"), &[], true).await.unwrap_err().contains("now mean \"orders\""));

    let rig = self::rig().await;
    let writer = json!([{ "name": "w", "bindings": [
        { "type": "eventHubTrigger", "name": "e" },
        { "type": "eventHub", "direction": "out", "name": "out", "eventHubName": "mid" },
    ] }]);
    rig.store_old("other", &writer, json!({}), &[]).await;
    rig.store_old("app", &reader("mid"), json!({}), &[]).await;
    assert_eq!(running(&rig).await, expected("mid", "", &[PAUSED]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_classic_app_gets_its_host_overrides() {
    let http = json!([{ "name": "f", "bindings": [{ "type": "httpTrigger", "name": "r" }] }]);
    let rig =
        upgraded(&http, json!({}), &[("AzureFunctionsJobHost__extensions__http__routePrefix", "v2")]).await;
    assert_eq!(rig.hosted_status(0, "app").await["functions"][0]["url"], "/apps/app/v2/f");
}
