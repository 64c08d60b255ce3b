//! What a deployment, a change of settings and a rollback keep.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fleetline_hub::cluster::Cluster;
use fleetline_hub::named_streams::{self, StreamRetention};
use fleetline_runtime::discards::Consent;
use fleetline_worker::{FunctionError, InvocationResult, Outcome};
use futures::StreamExt;
use serde_json::{Value as Json, json};

use super::dead_letters::{request, request_with};
use super::external::status_with;
use super::fakes::{Handler, Rig, handler, outputs};
use crate::error::FunctionsError;
use crate::storage::archive_file::ArchiveFile;

const GROUP: &str = "$fn-app-f";

fn rig_with(handler: Handler) -> Rig {
    Rig::new(1, 1, handler)
}

fn rig() -> Rig {
    rig_with(handler(|_, _| outputs(&[])))
}

pub fn settings(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

fn reader(name: &str) -> Json {
    json!([{ "name": "f", "bindings": [{ "type": "eventHubTrigger", "name": "e", "eventHubName": name, "connection": "Hub" }] }])
}

async fn deploy(rig: &Rig, functions: &Json, pairs: &[(&str, &str)]) -> Result<u64, String> {
    let archive = rig.archive(functions, &json!({}));
    rig.services[0].deploy("app", archive, settings(pairs)).await.map_err(|error| error.to_string())
}

fn manifest(rig: &Rig) -> Json {
    serde_json::from_slice(&rig.world.node(1).setting("function-app/app").value).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_version_that_can_not_run_leaves_the_working_version_active() {
    let rig = rig();
    let mut broken = reader("");
    broken[0]["loadError"] = "ImportError".into();
    // The first deployment has nothing to protect.
    assert_eq!(deploy(&rig, &broken, &[]).await, Ok(1));
    status_with(&rig, "lastError", "ImportError").await;
    assert_eq!(deploy(&rig, &reader(""), &[]).await, Ok(2));
    assert_eq!(status_with(&rig, "state", "enabled").await["lastError"], Json::Null);

    let before = manifest(&rig);
    assert!(deploy(&rig, &broken, &[("A", "b")]).await.unwrap_err().contains("f: ImportError"));
    assert!(deploy(&rig, &json!([]), &[]).await.unwrap_err().contains("no functions"));
    assert_eq!(manifest(&rig), before);
    assert_eq!(deploy(&rig, &broken, &[("AzureWebJobs.f.Disabled", "true")]).await, Ok(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_that_never_ran_does_not_block_a_deployment() {
    let rig = rig();
    let unsupported =
        |name: &str| json!({ "name": name, "bindings": [{ "type": "sqlTrigger", "name": "t" }] });
    let with = |name: &str| json!([reader("")[0], unsupported(name)]);
    assert_eq!(deploy(&rig, &with("g"), &[]).await, Ok(1));
    assert_eq!(deploy(&rig, &with("g"), &[]).await, Ok(2));
    for refused in [with("h"), json!([unsupported("g")])] {
        assert!(deploy(&rig, &refused, &[]).await.unwrap_err().contains("the active version stays"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_that_break_a_function_are_refused() {
    let rig = rig();
    let timer =
        json!([{ "name": "f", "bindings": [{ "type": "timerTrigger", "name": "t", "schedule": "%WHEN%" }] }]);
    deploy(&rig, &timer, &[("WHEN", "0 0 0 1 1 *")]).await.unwrap();
    let refused = rig.services[0].set_settings("app", settings(&[("WHEN", "often")])).await.unwrap_err();
    assert!(refused.to_string().contains("the settings stay unchanged"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_undoes_only_the_settings_of_the_deployment() {
    let rig = rig();
    deploy(&rig, &reader(""), &[("CHANGED", "1"), ("KEY", "1")]).await.unwrap();
    deploy(&rig, &reader(""), &[("CHANGED", "2"), ("KEY", "2"), ("ADDED", "2")]).await.unwrap();
    let rotated = settings(&[("CHANGED", "2"), ("KEY", "3"), ("ADDED", "2")]);
    rig.services[0].set_settings("app", rotated.clone()).await.unwrap();
    rig.services[0].rollback("app", 1).await.unwrap();
    assert_eq!(manifest(&rig)["settings"], json!({ "CHANGED": "1", "KEY": "3" }));
    rig.services[0].rollback("app", 2).await.unwrap();
    assert_eq!(manifest(&rig)["settings"], json!(rotated));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_version_that_was_rolled_back_gets_its_settings_again() {
    let rig = rig();
    deploy(&rig, &reader(""), &[]).await.unwrap();
    deploy(&rig, &reader(""), &[("A", "2")]).await.unwrap();
    rig.services[0].rollback("app", 1).await.unwrap();
    deploy(&rig, &reader(""), &[("B", "3")]).await.unwrap();
    for (version, expected) in [(2, json!({ "A": "2" })), (3, json!({ "B": "3" })), (1, json!({}))] {
        rig.services[0].rollback("app", version).await.unwrap();
        assert_eq!(manifest(&rig)["settings"], expected, "{version}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_skips_a_version_that_was_rolled_back() {
    let rig = rig();
    deploy(&rig, &reader(""), &[]).await.unwrap();
    for _ in 0..2 {
        deploy(&rig, &reader(""), &[]).await.unwrap();
        let mount = rig.services[0].http.clone();
        let (_, answer) = request(mount, "POST", "/functions/apps/app/rollback", &Json::Null).await;
        assert_eq!(answer["version"], 1);
    }
}

fn kept_versions(rig: &Rig) -> Vec<u64> {
    let versions = manifest(rig)["versions"].as_array().unwrap().clone();
    versions.iter().map(|version| version["version"].as_u64().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn versions_that_were_rolled_back_do_not_displace_the_working_version() {
    let rig = rig();
    deploy(&rig, &reader(""), &[]).await.unwrap();
    for _ in 2..=8 {
        deploy(&rig, &reader(""), &[]).await.unwrap();
        rig.services[0].rollback("app", 1).await.unwrap();
    }
    assert_eq!(kept_versions(&rig), [1, 5, 6, 7, 8]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_undoes_the_settings_of_dropped_versions() {
    let rig = rig();
    deploy(&rig, &reader(""), &[("A", "1")]).await.unwrap();
    for version in 2..=5 {
        let (name, value) = (format!("S{version}"), version.to_string());
        deploy(&rig, &reader(""), &[("A", value.as_str()), (name.as_str(), "x")]).await.unwrap();
    }
    rig.services[0].rollback("app", 1).await.unwrap();
    for _ in 6..=7 {
        deploy(&rig, &reader(""), &[]).await.unwrap();
    }
    assert_eq!(kept_versions(&rig), [1, 4, 5, 6, 7]);
    let fourth = json!({ "A": "4", "S2": "x", "S3": "x", "S4": "x" });
    for (version, expected) in [(4, fourth), (1, json!({ "A": "1" }))] {
        rig.services[0].rollback("app", version).await.unwrap();
        assert_eq!(manifest(&rig)["settings"], expected, "{version}");
    }
    // Each version has an archive and its metadata.
    assert_eq!(rig.world.documents("fn/a/").len(), 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_versions_do_not_displace_the_working_version() {
    let rig = rig();
    deploy(&rig, &reader(""), &[]).await.unwrap();
    let mut broken = reader("");
    broken[0]["loadError"] = "ImportError".into();
    // A broken version is accepted while its function is off, and from then on there is nothing to protect.
    deploy(&rig, &broken, &[("AzureWebJobs.f.Disabled", "true")]).await.unwrap();
    rig.services[0].set_settings("app", settings(&[])).await.unwrap();
    for _ in 3..=7 {
        deploy(&rig, &broken, &[]).await.unwrap();
    }
    assert_eq!(kept_versions(&rig), [1, 4, 5, 6, 7]);
    deploy(&rig, &reader(""), &[]).await.unwrap();
    assert_eq!(kept_versions(&rig), [4, 5, 6, 7, 8]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_stream_does_not_take_over_a_trigger() {
    let rig = rig();
    let hub = ("Hub", "Endpoint=sb://hub.example/;EntityPath=hub");
    deploy(&rig, &reader("telemetry"), &[hub, ("AzureWebJobs.f.Disabled", "true")]).await.unwrap();
    named_streams::create(rig.world.node(1).as_ref(), "telemetry", 1, StreamRetention::default())
        .await
        .unwrap();
    rig.services[0].set_settings("app", settings(&[hub])).await.unwrap();
    rig.world.send("d", "1");
    rig.until_processed(GROUP, 1).await;
    assert_eq!(rig.workers.bodies(), ["1"]);
}

/// Deploys without a confirmation.
async fn try_deploy(rig: &Rig, functions: &Json) -> Result<(), String> {
    let deployer = &rig.services[0].deployer;
    let pieces = futures::stream::iter([Ok::<_, FunctionsError>(rig.archive(functions, &json!({})))]).boxed();
    let archive = ArchiveFile::receive(&deployer.core.options.scratch, 1 << 20, pieces).await.unwrap();
    let deployed = deployer.deploy_file("app", archive, BTreeMap::new(), false, Consent::Missing).await;
    deployed.map(drop).map_err(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_that_abandons_a_backlog_needs_a_confirmation() {
    const REFUSAL: &str = "this change would discard up to 2 waiting messages of the function app/f";
    let rig = rig();
    named_streams::create(rig.world.node(1).as_ref(), "other", 1, StreamRetention::default()).await.unwrap();
    deploy(&rig, &reader("other"), &[]).await.unwrap();
    try_deploy(&rig, &reader("")).await.expect("the function has no backlog");
    deploy(&rig, &reader(""), &[("AzureWebJobs.f.Disabled", "true")]).await.unwrap();
    let unconfirmed = async |method: &str, target: &str, body: Json| {
        let (status, body) = request_with(rig.services[0].http.clone(), method, target, "", &body).await;
        (status, body["error"].as_str().is_some_and(|text| text.starts_with(REFUSAL)))
    };
    let move_to =
        async |to: &str| unconfirmed("PATCH", "/hub/functions/app/f/checkpoints", json!({ "to": to })).await;
    // The request returns when the function has stopped.
    assert_eq!(move_to("latest").await, (200, false));
    ["1", "2"].into_iter().for_each(|body| rig.world.send("d", body));
    try_deploy(&rig, &reader("")).await.expect("the function keeps its backlog");

    let before = manifest(&rig);
    let mut renamed = reader("");
    renamed[0]["name"] = "g".into();
    for functions in [reader("other"), renamed] {
        assert_eq!(try_deploy(&rig, &functions).await, Err(REFUSAL.to_owned()), "{functions}");
    }
    let refusals = tokio::join!(
        unconfirmed("POST", "/functions/apps/app/rollback", json!({ "version": 1 })),
        unconfirmed("DELETE", "/functions/apps/app", Json::Null),
        move_to("latest"),
    );
    assert_eq!(refusals, ((409, true), (409, true), (409, true)));
    assert_eq!(manifest(&rig), before);
    assert_eq!(move_to("earliest").await, (200, false));
    assert_eq!(
        request(rig.services[0].http.clone(), "DELETE", "/functions/apps/app", &Json::Null).await.0,
        204
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_overrides_host_json() {
    let rig = Rig::new(1, 1, handler(|_, _| outputs(&[])));
    let http = json!([{ "name": "f", "bindings": [{ "type": "httpTrigger", "name": "r" }] }]);
    let name = "AzureFunctionsJobHost__extensions__http__routePrefix";
    deploy(&rig, &http, &[]).await.unwrap();
    assert!(deploy(&rig, &http, &[(name, "devices")]).await.unwrap_err().contains("routePrefix"));
    deploy(&rig, &http, &[(name, "v2")]).await.unwrap();
    status_with(&rig, "url", "/apps/app/v2/f").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn single_events_of_a_partition_run_one_at_a_time() {
    let (running, most) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let seen = most.clone();
    let rig = rig_with(Arc::new(move |_, _, _| {
        let (running, seen) = (running.clone(), seen.clone());
        Box::pin(async move {
            seen.fetch_max(running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            // Gives another invocation the chance to overlap.
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
            running.fetch_sub(1, Ordering::SeqCst);
            outputs(&[])
        })
    }));
    let bodies: Vec<String> = (0..10).map(|number| number.to_string()).collect();
    bodies.iter().for_each(|body| rig.world.send(&format!("d{body}"), body));
    deploy(&rig, &reader(""), &[]).await.unwrap();
    rig.until_processed(GROUP, 1).await;
    assert_eq!((most.load(Ordering::SeqCst), rig.workers.bodies()), (1, bodies));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_has_the_stack_trace() {
    let rig = rig_with(handler(|_, _| {
        let error = FunctionError {
            message: "KeyError".into(),
            stack: "decoding.py, line 2".into(),
            kind: String::new(),
        };
        Ok(InvocationResult { outcome: Outcome::Failure(error), outputs: Vec::new(), returned: None })
    }));
    rig.world.send("d", "1");
    deploy(&rig, &reader(""), &[]).await.unwrap();
    rig.world.until(|| rig.workers.calls() >= 2).await;
    let lines = rig.services[0].logs("app", None, 100).await.unwrap();
    assert!(lines.iter().any(|line| line.message.ends_with("KeyError\ndecoding.py, line 2")), "{lines:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_value_is_refused_but_does_not_stop_a_stored_app() {
    let rig = Rig::new(1, 1, handler(|_, _| outputs(&[])));
    let functions = json!([{ "name": "f", "bindings": [{ "type": "httpTrigger", "name": "request" }] }]);
    let host = json!({ "functionTimeout": "01:00:00" });
    let service = &rig.services[0];
    let issues = || format!("{:?}", fleetline_runtime::Service::health_issues(&**service));
    let refused =
        service.deploy("app", rig.archive(&functions, &host), Default::default()).await.unwrap_err();
    assert!(refused.to_string().contains("functionTimeout"), "{refused}");

    let invalid = ("AzureWebJobs.f.Disabled", "ture");
    rig.store_old("app", &functions, json!({ "host": host }), &[invalid]).await;
    assert!(issues().contains("01:00:00") && issues().contains("ture"), "{}", issues());
    let set = async |pair: (&str, &str)| {
        let settings = [invalid, pair].map(|(name, value)| (name.to_owned(), value.to_owned()));
        service.deployer.set_settings("app", settings.into(), Consent::Missing).await
    };
    set(("OTHER", "1")).await.unwrap();
    assert!(set(("FLEETLINE_MAX_CONCURRENCY", "many")).await.is_err());
    set(("AzureWebJobs.f.Disabled", "false")).await.unwrap();
    rig.deploy("app", functions.clone()).await;
    rig.world.until(|| issues() == "[]").await;
}
