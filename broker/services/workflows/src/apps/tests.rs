//! Stored apps on the in-memory hub, and signed URLs. The interop cases `workflows.*` test the routes.

use std::sync::Arc;

use fleetline_access::LoginError;
use fleetline_access::route::Query;
use fleetline_expression::{Object, Value};
use fleetline_hub::memory::{MemoryHub, MemoryOptions};
use fleetline_workflow::project::{File, parse_json};

use super::manifest::{Keys, Manifest, WorkflowState};
use super::signed_urls::Urls;
use super::*;

const ON_REQUEST: &str = r#"{"triggers":{"manual":{"type":"Request"}},"actions":{}}"#;

/// Deploys definitions, each given by its name and its JSON text.
pub(crate) async fn deploy(apps: &Apps, app: &str, definitions: &[(&str, &str)]) -> Arc<App> {
    let file = |(name, text): &(&str, &str)| File {
        path: format!("{name}/workflow.json"),
        text: format!(r#"{{"definition":{text}}}"#),
    };
    let files = definitions.iter().map(file).collect();
    let mut edit = Edit::begin(apps, app).await.unwrap();
    edit.replace(files, Object::new(), Object::new(), None).await.unwrap();
    let problems = edit.check(None, false).await.unwrap().problems;
    assert_eq!(problems.iter().map(ToString::to_string).collect::<Vec<_>>(), [""; 0]);
    edit.save().await.unwrap()
}

fn memory_hub() -> Arc<MemoryHub> {
    MemoryHub::new(MemoryOptions::default())
}

/// A copy of the apps that has loaded nothing yet, as after a restart.
fn start(hub: &Arc<MemoryHub>) -> Arc<Apps> {
    let apps = Apps::new(hub.node(1), Box::new(|host| format!("https://{host}")));
    let running = apps.clone();
    tokio::spawn(async move { running.run().await });
    apps
}

#[test]
fn stored_forms_are_pinned() {
    for (_, text) in samples::SETTINGS {
        let manifest: Manifest = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&manifest).unwrap(), *text);
    }
    let manifest: Manifest = serde_json::from_str(samples::SETTINGS[0].1).unwrap();
    let package: Package = serde_json::from_str(samples::DOCUMENTS[0].1).unwrap();
    assert_eq!(serde_json::to_string(&package).unwrap(), samples::DOCUMENTS[0].1);
    let app =
        App::compile("plant".to_owned(), 1, manifest, Arc::new(package), "https://hub".to_owned()).unwrap();
    assert_eq!(app.workflow("ORDER").unwrap().compiled.secrets.parameters["token"].as_str(), Some("t"));
    assert!(app.urls.trigger("Order", "a b").ends_with("&sig=scO_KKLlkJHgjUgvVzABYnGlg8IrDUABxCvxfhz_CVo"));
}

#[test]
fn the_start_of_an_added_source_is_a_stored_form() {
    let text = concat!(
        r#"{"enabled":false,"keepsPositions":true,"sinceMs":5,"fromMs":4,"sources":{"stream/orders":{"sinceMs":9,"fromMs":2},"#,
        r#""topics":{"sinceMs":7,"fromMs":null}},"triggers":6,"incarnation":8}"#,
    );
    let state: WorkflowState = serde_json::from_str(text).unwrap();
    assert_eq!(serde_json::to_string(&state).unwrap(), text);
    let first_ms = |stream: &str| state.start_of(&Source::of_stream(stream)).first_ms();
    assert_eq!((first_ms("Orders"), first_ms("other")), (2, 4));
}

#[test]
fn a_signature_allows_only_its_own_grant_until_it_expires() {
    let keys = |primary: &str| Keys { primary: primary.to_owned(), secondary: String::new() };
    let urls = Urls::new(String::new(), "plant", &keys("key"));
    let query = |url: &str| Query::parse(url.split_once('?').unwrap().1);
    let grant = Grant::Callback { run: "r", step: "1" };
    let url = urls.sign("order", grant, KeyType::Primary, Some(5000));
    assert_eq!(urls.verify("order", grant, &query(&url), 5000), Ok(()));
    assert_eq!(urls.verify("order", grant, &query(&url), 5001), Err(LoginError::Expired));
    assert!(urls.verify("order", grant, &query(&url.replace("&se=", "&x=")), 0).is_err());
    assert!(urls.verify("other", grant, &query(&url), 0).is_err());
    for other in [
        Grant::Callback { run: "r", step: "2" },
        Grant::Callback { run: "s", step: "1" },
        Grant::Response("r"),
    ] {
        assert!(urls.verify("order", other, &query(&url), 0).is_err(), "{other:?}");
    }
    // A restore removes the keys of an app that was deleted after the backup.
    let without_keys = Urls::new(String::new(), "plant", &keys(""));
    assert!(
        without_keys.verify("order", grant, &query(&without_keys.callback("order", "r", "1")), 0).is_err()
    );
}

#[test]
fn an_approval_link_allows_only_its_option_for_its_recipient() {
    let urls = Urls::new(String::new(), "plant", &Keys { primary: "key".to_owned(), ..Keys::default() });
    let approval = |option, approver| Grant::Approval { run: "r", step: "1", option, approver };
    let url = urls.sign("order", approval("Reject", "ada"), KeyType::Primary, None);
    let query = Query::parse(url.split_once('?').unwrap().1);
    assert_eq!(urls.verify("order", approval("Reject", "ada"), &query, 0), Ok(()));
    for other in [
        approval("Approve", "ada"),
        approval("reject", "ada"),
        approval("Reject", "tim"),
        Grant::Callback { run: "r", step: "1" },
    ] {
        assert!(urls.verify("order", other, &query, 0).is_err(), "{other:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn five_versions_are_kept_and_deleted_with_the_app() {
    let hub = memory_hub();
    let (apps, devices) = (start(&hub), hub.node(1));
    let mut versions = Vec::new();
    for _ in 0..7 {
        versions.extend(deploy(&apps, "Plant", &[("order", ON_REQUEST)]).await.manifest.active().cloned());
    }
    assert_eq!(start(&hub).current("plant").await.unwrap().manifest.versions, versions[2..]);
    for version in &versions {
        assert_eq!(Package::read(&*devices, "plant", version).await.is_ok(), version.version > 2);
    }
    Edit::existing(&apps, "plant").await.unwrap().delete().await.unwrap();
    assert!(apps.latest("plant").await.unwrap().is_none());
    assert!(Package::read(&*devices, "plant", &versions[6]).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_schedule_starts_over_only_when_it_changes() {
    let hub = memory_hub();
    let apps = start(&hub);
    let mut starts = Vec::new();
    for (frequency, comment) in [("Hour", "a"), ("Hour", "b"), ("Day", "b")] {
        let trigger = serde_json::json!({ "type": "Recurrence", "description": comment, "recurrence": { "frequency": frequency, "interval": 1 } });
        let definition = format!(r#"{{"triggers":{{"tick":{trigger}}},"actions":{{}}}}"#);
        starts.push(
            deploy(&apps, "plant", &[("report", &definition)]).await.workflows["report"]
                .state
                .schedules_since_ms(),
        );
        hub.advance(1000);
    }
    assert!(starts[0] == starts[1] && starts[1] < starts[2], "{starts:?}");
}

#[tokio::test(start_paused = true)]
async fn a_schedule_that_a_parameter_moves_leaves_the_stream_triggers_alone() {
    let hub = memory_hub();
    let apps = start(&hub);
    let mut states = Vec::new();
    for hour in [22, 22, 23] {
        let recurrence = serde_json::json!({ "frequency": "Day", "interval": 1, "schedule": { "hours": "@parameters('hour')" } });
        let definition = serde_json::json!({
            "parameters": { "hour": { "type": "Int", "defaultValue": hour } },
            "triggers": { "tick": { "type": "Recurrence", "recurrence": recurrence } },
            "actions": {},
        });
        let app = deploy(&apps, "plant", &[("flush", &definition.to_string())]).await;
        states.push(app.workflows["flush"].state.clone());
        hub.advance(1000);
    }
    assert_eq!(states[0], states[1]);
    assert!(states[2].schedules_since_ms() > states[1].schedules_since_ms());
    // This is a stored form.
    let has_moved = serde_json::to_string(&states[2]).unwrap().contains("\"movedMs\":");
    assert!(has_moved && states[2].since_ms == states[1].since_ms);
}

#[tokio::test(start_paused = true)]
async fn access_control_is_kept_until_it_is_replaced() {
    let apps = start(&memory_hub());
    let put = async |rules: &str| {
        let change = WorkflowChange {
            definition: parse_json(ON_REQUEST).unwrap(),
            parameters: Value::Null,
            access_control: parse_json(rules).unwrap(),
            stateless: None,
            enabled: None,
        };
        let mut edit = Edit::begin(&apps, "plant").await.unwrap();
        edit.put_workflow("order", change).await.unwrap();
        let checked = edit.check(None, false).await.unwrap();
        // A refused change is saved too, as an earlier release has done.
        let app = edit.save().await.unwrap();
        let is_open =
            app.workflows["order"].access.callers_of(Grant::Trigger("manual")).allows([10, 0, 0, 1].into());
        let warnings = checked.warnings.iter().filter(|warning| warning.is_about_access_control()).count();
        (is_open, checked.problems.len(), warnings, access_issues(&apps.catalog()).len())
    };
    // The empty list gives a warning. The policy is a problem, unless the app has it already.
    let rules = "{triggers: {allowedCallerIpAddresses: [], sasAuthenticationPolicy: {state: 'Disabled'}}}";
    assert_eq!(put(rules).await, (false, 1, 1, 1));
    assert_eq!(put("null").await, (false, 0, 2, 1));
    let copy = copy_by_export(&apps, "plant").await;
    assert_eq!(copy.package.workflows["order"].definition["accessControl"], parse_json(rules).unwrap());
    assert_eq!(put("{}").await, (true, 0, 0, 0));
    assert_eq!(put("{triggers: {allowedCallerIpAddresses: ['office']}}").await, (false, 1, 0, 0));
}

/// Stores the app `plant` in the form of release 0.3.0.
async fn deploy_as_release_0_3(hub: &MemoryHub, apps: &Apps, definitions: &[(&str, &str)]) {
    let mut manifest = deploy(apps, "plant", definitions).await.manifest.clone();
    manifest.versions.iter_mut().for_each(|version| version.shows_responses = false);
    let stored = serde_json::to_string(&manifest).unwrap();
    assert!(!stored.contains("showsResponses") && !stored.contains("mayLackAccessRules"), "{stored}");
    hub.put("workflow-app/plant", stored);
    apps.current("plant").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_workflow_of_release_0_3_is_reported_until_it_is_deployed_again() {
    let hub = memory_hub();
    let apps = start(&hub);
    let reported = || format!("{:?}", access_issues(&apps.catalog()));
    let definitions = [("invoice", ON_REQUEST), ("order", ON_REQUEST), ("refund", ON_REQUEST)];
    deploy(&apps, "new", &definitions).await;
    assert_eq!(reported(), "[]");
    deploy_as_release_0_3(&hub, &apps, &definitions).await;
    assert!(
        reported().contains("app plant") && reported().contains("(workflow invoice and 2 more)"),
        "{}",
        reported()
    );

    // A change of one workflow copies the others from the stored package.
    let change = WorkflowChange {
        definition: parse_json(ON_REQUEST).unwrap(),
        parameters: Value::Null,
        access_control: Value::Null,
        stateless: None,
        enabled: None,
    };
    let mut edit = Edit::existing(&apps, "plant").await.unwrap();
    edit.put_workflow("INVOICE", change).await.unwrap();
    edit.save().await.unwrap();
    assert!(reported().contains("(workflow order and 1 more)"), "{}", reported());
    let mut edit = Edit::existing(&apps, "plant").await.unwrap();
    edit.remove_workflow("order").await.unwrap();
    let manifest = serde_json::to_string(&edit.save().await.unwrap().manifest).unwrap();
    // This is a stored form.
    assert!(manifest.contains(r#""mayLackAccessRules":["refund"]"#), "{manifest}");
    assert!(reported().contains("(workflow refund)"), "{}", reported());

    deploy(&apps, "plant", &definitions).await;
    assert_eq!(reported(), "[]");
    let mut edit = Edit::existing(&apps, "plant").await.unwrap();
    edit.roll_back(Some(1)).await.unwrap();
    edit.save().await.unwrap();
    assert!(reported().contains("(workflow invoice and 2 more)"), "{}", reported());
}

#[test]
fn an_app_that_hides_responses_by_its_setting_is_not_from_release_0_3() {
    let mut manifest: Manifest = serde_json::from_str(samples::SETTINGS[0].1).unwrap();
    assert_eq!(unenforced::may_lack_access_rules(&manifest), ["order"]);
    manifest.settings.insert(shown_responses::SETTING.to_owned(), "false".into());
    assert_eq!(unenforced::may_lack_access_rules(&manifest), [""; 0]);
}

/// Deploys the exported files of an app as the app `copy`.
async fn copy_by_export(apps: &Apps, app: &str) -> Arc<App> {
    let entry = Edit::begin(apps, app).await.unwrap().describe().await.unwrap();
    let files = serde_json::from_value(entry["source"]["files"].clone()).unwrap();
    let mut edit = Edit::begin(apps, "copy").await.unwrap();
    edit.replace(files, Object::new(), Object::new(), None).await.unwrap();
    assert_eq!(edit.describe().await.unwrap()["source"], entry["source"]);
    let copy = edit.save().await.unwrap();
    Edit::existing(apps, "copy").await.unwrap().delete().await.unwrap();
    copy
}

#[tokio::test(start_paused = true)]
async fn no_change_of_other_triggers_makes_a_stream_trigger_start_over() {
    let hub = memory_hub();
    let apps = start(&hub);
    let provider =
        serde_json::json!({ "serviceProviderId": "/serviceProviders/iotHub", "operationId": "telemetry" });
    let reading = serde_json::json!({ "type": "ServiceProvider", "inputs": { "serviceProviderConfiguration": provider } });
    let tick = |frequency: &str| serde_json::json!({ "type": "Recurrence", "recurrence": { "frequency": frequency, "interval": 1 } });
    let mut starts = Vec::new();
    for other in [serde_json::json!({ "type": "Request" }), tick("Hour"), tick("Day")] {
        let definition =
            serde_json::json!({ "triggers": { "reading": reading, "other": other }, "actions": {} });
        let app = deploy(&apps, "plant", &[("alarm", &definition.to_string())]).await;
        starts.push(app.workflows["alarm"].state.since_ms);
        hub.advance(1000);
    }
    assert_eq!(starts, [starts[0]; 3]);
}

#[tokio::test(start_paused = true)]
async fn an_app_of_release_0_3_hides_responses_until_a_setting_shows_them() {
    let hub = memory_hub();
    let apps = start(&hub);
    // These are stored forms.
    let shows = |app: &App| {
        let manifest = serde_json::to_string(&app.manifest).unwrap();
        let plan = String::from_utf8(app.workflows["order"].compiled.plan.to_bytes()).unwrap();
        [manifest.contains("\"showsResponses\":true"), plan.contains("\"shows_responses\":true")]
    };
    deploy_as_release_0_3(&hub, &apps, &[("order", ON_REQUEST)]).await;
    assert_eq!(shows(start(&hub).current("plant").await.unwrap().as_ref()), [false; 2]);
    assert_eq!(shows(deploy(&apps, "plant", &[("order", ON_REQUEST)]).await.as_ref()), [false; 2]);
    assert_eq!(shows(copy_by_export(&apps, "plant").await.as_ref()), [false; 2]);
    assert_eq!(shows(deploy(&apps, "new", &[("order", ON_REQUEST)]).await.as_ref()), [true; 2]);

    for (value, problems) in [("maybe", 1), ("true", 0)] {
        let files = vec![File { path: "order/workflow.json".to_owned(), text: ON_REQUEST.to_owned() }];
        let settings = Object::from_iter([(shown_responses::SETTING.to_owned(), value.into())]);
        let mut edit = Edit::begin(&apps, "plant").await.unwrap();
        edit.replace(files, Object::new(), settings, None).await.unwrap();
        assert_eq!(edit.check(None, false).await.unwrap().problems.len(), problems);
        assert_eq!(shows(edit.save().await.unwrap().as_ref()), [problems == 0; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_mail_login_with_oauth_needs_level_6_and_its_client() {
    let hub = memory_hub();
    let apps = start(&hub);
    let mail =
        serde_json::json!({ "kind": "smtp", "host": "mail", "from": "a@example.com", "oauth": "Google" });
    let client = serde_json::json!({
        "kind": "oauth", "tokenUrl": "https://login/token", "clientId": "c", "clientSecret": "s", "refreshToken": "r",
    });
    let mut edit = Edit::begin(&apps, "plant").await.unwrap();
    hub.release.lock().level = 5;
    for connection in [&mail, &client] {
        assert!(edit.connect("any", connection).unwrap_err().text.contains("level 6"));
    }
    hub.release.lock().level = 6;
    edit.connect("mail", &mail).unwrap();
    let problems = edit.check(None, false).await.unwrap().problems;
    assert!(matches!(&problems[..], [problem] if problem.message.contains("logs in with Google")));
    edit.connect("google", &client).unwrap();
    assert!(edit.check(None, false).await.unwrap().problems.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_concurrent_change_is_not_overwritten() {
    let hub = memory_hub();
    let (first, second) = (start(&hub), start(&hub));
    let mut late = Edit::begin(&first, "plant").await.unwrap();
    late.connect("forms", &serde_json::json!({ "kind": "request" })).unwrap();
    deploy(&second, "plant", &[("order", ON_REQUEST)]).await;
    assert_eq!(late.save().await.err().unwrap().status, 409);
    assert!(first.current("plant").await.unwrap().workflow("order").is_some());
}

/// The engine cancels the runs of a deleted app, so an app that can't be read must never look deleted.
#[tokio::test(start_paused = true)]
async fn an_app_with_a_lost_package_is_reported_until_it_is_deployed_again() {
    let hub = memory_hub();
    hub.put(samples::SETTINGS[0].0, samples::SETTINGS[0].1);
    let apps = start(&hub);
    deploy(&apps, "other", &[("order", ON_REQUEST)]).await;
    assert!(apps.latest("plant").await.is_err());
    assert!(apps.catalog().failures.contains_key("plant") && !apps.catalog().is_complete);
    deploy(&apps, "plant", &[("order", ON_REQUEST)]).await;
    assert!(apps.catalog().failures.is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_number_of_apps_is_limited() {
    let apps = start(&memory_hub());
    for number in 0..=32 {
        let saved = Edit::begin(&apps, &number.to_string()).await.unwrap().save().await;
        assert_eq!(saved.is_ok(), number < 32);
    }
    deploy(&apps, "0", &[("order", ON_REQUEST)]).await;
}
