//! An app keeps the rules under which it was created, until its user changes them.

use std::collections::BTreeMap;

use fleetline_access::Principal;
use fleetline_hub::named_streams::{self, StreamRetention};
use fleetline_runtime::resources::{Entry, Plan, Resources};
use futures::StreamExt;
use serde_json::{Value as Json, json};

use super::dead_letters::request;
use super::deployments::settings;
use super::fakes::{Rig, handler, outputs};
use crate::error::FunctionsError;
use crate::storage::archive_file::ArchiveFile;
use crate::storage::function_metadata::StoredApp;

const SETTING: &str = "FLEETLINE_COMPATIBILITY";
const NAME_FIRST: &str = "FLEETLINE_EVENT_HUB_NAME_FIRST";
const STORE: (&str, &str) = ("Store", "BlobEndpoint=http://127.0.0.1:1;SharedAccessSignature=sig=secret");
const HUB: (&str, &str) = ("Hub", "Endpoint=sb://hub.example/;EntityPath=hub");

/// A function that reads an event hub, and writes a blob.
fn keeper(event_hub: &str, path: &str) -> Json {
    json!([{ "name": "f", "bindings": [
        { "type": "eventHubTrigger", "name": "e", "eventHubName": event_hub, "connection": "Hub" },
        { "type": "blob", "direction": "out", "name": "out", "path": path, "connection": "Store" },
    ] }])
}

/// A hub at level 5 with the stream `orders`, and an app that was created at `level`.
async fn upgraded(level: u32, functions: &Json, pairs: &[(&str, &str)]) -> Rig {
    let rig = Rig::new(1, 1, handler(|_, _| outputs(&[])));
    rig.world.hub.raise_level(level);
    named_streams::create(rig.world.node(1).as_ref(), "orders", 1, StreamRetention::default()).await.unwrap();
    deploy(&rig, functions, pairs, false).await;
    rig.world.hub.raise_level(5);
    rig
}

/// Returns the warnings.
async fn deploy(rig: &Rig, functions: &Json, pairs: &[(&str, &str)], is_forced: bool) -> String {
    let deployer = &rig.services[0].deployer;
    let pieces = futures::stream::iter([Ok::<_, FunctionsError>(rig.archive(functions, &json!({})))]).boxed();
    let archive = ArchiveFile::receive(&deployer.core.options.scratch, 1 << 20, pieces).await.unwrap();
    deployer.deploy_file("app", archive, settings(pairs), is_forced).await.unwrap().warnings.join("\n")
}

/// Returns the status and the body.
async fn put_settings(rig: &Rig, pairs: &[(&str, &str)]) -> (u16, String) {
    let target = "/functions/apps/app/settings?warnings=true";
    let (status, body) = request(rig.services[0].http.clone(), "PUT", target, &json!(settings(pairs))).await;
    (status, body.to_string())
}

async fn active(rig: &Rig) -> StoredApp {
    let store = &rig.services[0].deployer.store;
    store.read("app", store.manifest("app").unwrap().active().unwrap()).await.unwrap()
}

/// The listed value of the setting. Checks that the active version has these rules.
async fn rules(rig: &Rig) -> String {
    let mount = rig.services[0].http.clone();
    let (_, listed) = request(mount, "GET", "/functions/apps/app/settings", &Json::Null).await;
    let value = listed[SETTING].as_str().unwrap_or("azure");
    assert_eq!(active(rig).await.has_azure_rules, value == "azure");
    value.to_owned()
}

async fn reads_orders(rig: &Rig) -> bool {
    active(rig).await.named_streams.contains("orders")
}

/// Applies an entry of a hub file with the app's current files, and returns the warnings.
async fn apply(rig: &Rig, mut value: Json) -> String {
    let apps = &rig.services[0].deployer;
    let current = apps.read("app").await.unwrap().unwrap();
    value["source"] = current.value["source"].clone();
    let plan = Plan {
        principal: Principal::Anonymous,
        settings: apps.core.devices.settings(),
        entries: BTreeMap::new(),
        pruned: BTreeMap::new(),
        offers: Default::default(),
    };
    let entry = Entry { name: "app", value: &value, current: Some(&current) };
    let planned = apps.check(entry, &plan).await.unwrap();
    apps.write(entry).await.unwrap();
    assert_eq!(apps.read("app").await.unwrap().unwrap().value, planned);
    plan.warnings().join("\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn an_app_keeps_its_rules_through_every_change() {
    for (level, expected) in [(3, "inherited"), (4, "azure"), (5, "azure")] {
        let functions = keeper("", "last/{deviceId}.json");
        let rig = upgraded(level, &functions, &[STORE]).await;
        assert_eq!(rules(&rig).await, expected);
        assert_eq!(deploy(&rig, &functions, &[], false).await, "");
        assert_eq!(rules(&rig).await, expected);
        assert_eq!(put_settings(&rig, &[STORE, ("A", "1")]).await.0, 200);
        assert_eq!(rules(&rig).await, expected);
        apply(&rig, json!({ "settings": settings(&[STORE]) })).await;
        assert_eq!(rules(&rig).await, expected);
        rig.services[0].rollback("app", 1).await.unwrap();
        assert_eq!(rules(&rig).await, expected);
        let exported = rig.services[0].deployer.read("app").await.unwrap().unwrap().value;
        assert_eq!(exported["compatibility"].as_str(), (level == 3).then_some("inherited"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rules_can_be_changed_in_both_directions() {
    let rig = upgraded(3, &keeper("", "last/{deviceId}.json"), &[STORE]).await;
    let (_, warnings) = put_settings(&rig, &[STORE, (SETTING, "azure")]).await;
    assert!(warnings.contains("can choose {deviceId} in function f"), "{warnings}");
    assert_eq!(rules(&rig).await, "azure");
    apply(&rig, json!({ "compatibility": "classic" })).await;
    assert_eq!(rules(&rig).await, "classic");
    assert!(put_settings(&rig, &[STORE]).await.1.contains("stays"));
    let (status, error) = put_settings(&rig, &[STORE, (SETTING, "azur")]).await;
    assert!(status == 400 && error.contains("must be azure, classic or inherited"), "{error}");
    assert_eq!(rules(&rig).await, "classic");
    apply(&rig, json!({ "compatibility": "azure" })).await;
    assert_eq!(rules(&rig).await, "azure");
    deploy(&rig, &keeper("", "all/{rand-guid}"), &[(SETTING, "classic")], false).await;
    assert_eq!(rules(&rig).await, "classic");
    rig.services[0].rollback("app", 1).await.unwrap();
    assert_eq!(rules(&rig).await, "azure");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_deployment_replaces_only_inherited_rules_and_a_rollback_restores_them() {
    let functions = keeper("orders", "all/{rand-guid}");
    let rig = upgraded(3, &functions, &[STORE, HUB]).await;
    let warnings = deploy(&rig, &keeper("hub", "all/{rand-guid}"), &[], true).await;
    assert!(warnings.contains("has given the app Azure's rules"), "{warnings}");
    assert_eq!((rules(&rig).await.as_str(), reads_orders(&rig).await), ("azure", false));
    rig.services[0].rollback("app", 1).await.unwrap();
    assert_eq!((rules(&rig).await.as_str(), reads_orders(&rig).await), ("inherited", true));
    put_settings(&rig, &[STORE, HUB, (SETTING, "classic")]).await;
    assert_eq!(deploy(&rig, &functions, &[], true).await, "");
    assert_eq!((rules(&rig).await.as_str(), reads_orders(&rig).await), ("classic", true));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_deployment_keeps_the_rules_that_the_app_needs() {
    let (safe, by_sender) = (keeper("", "all/{rand-guid}"), keeper("", "%PATH%"));
    let of_orders = keeper("orders", "all/{rand-guid}");
    let by_time = keeper("", "{rand-guid}/{sys.utcNow}.json");
    let step = json!([
        { "name": "f", "bindings": [
            { "type": "eventHubTrigger", "name": "e", "connection": "Hub" },
            { "type": "eventHub", "direction": "out", "name": "out", "eventHubName": "mid", "connection": "Hub" },
        ] },
        { "name": "g", "bindings": [{ "type": "eventHubTrigger", "name": "e", "eventHubName": "mid", "connection": "Hub" }] },
    ]);
    for (before, after, reason) in [
        (&safe, &by_sender, "{deviceId} in function f"),
        (&by_sender, &safe, "{deviceId} in function f"),
        (&safe, &json!([]), "no functions"),
        (&by_time, &by_time, "{sys.utcNow} in function f"),
        (&step, &step, "isn't there"),
        (&of_orders, &of_orders, r#"would use the event hub "messages/events""#),
    ] {
        let rig = upgraded(3, before, &[STORE, HUB, ("PATH", "last/{deviceId}.json")]).await;
        let warnings = deploy(&rig, after, &[], true).await;
        assert!(warnings.contains("keeps its classic rules") && warnings.contains(reason), "{warnings}");
        assert_eq!(rules(&rig).await, "inherited");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hidden_stream_gets_a_warning_and_a_setting_puts_the_name_first() {
    let functions = keeper("orders", "all/{rand-guid}");
    let rig = upgraded(5, &functions, &[STORE]).await;
    let is_warning = |text: String| text.contains(r#"instead of "orders""#) && text.contains(NAME_FIRST);
    assert!(is_warning(apply(&rig, json!({ "settings": settings(&[STORE, HUB]) })).await));
    assert!(is_warning(deploy(&rig, &functions, &[], false).await));
    assert!(!reads_orders(&rig).await);
    assert_eq!(put_settings(&rig, &[STORE, HUB, (NAME_FIRST, "maybe")]).await.0, 400);
    put_settings(&rig, &[STORE, HUB, (NAME_FIRST, "true")]).await;
    assert!(reads_orders(&rig).await);
    assert_eq!(deploy(&rig, &functions, &[], true).await, "");
    assert!(reads_orders(&rig).await);
    put_settings(&rig, &[STORE, HUB]).await;
    assert!(!reads_orders(&rig).await);
}
