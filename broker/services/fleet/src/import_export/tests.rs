//! Imports and exports through the REST API, on the in-memory hub. Jobs use a container on loopback, so their tests run in real time.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_devices::DeviceKey;
use fleetline_iothub::limits::IMPORT_PIECE_LINES_MAX;
use fleetline_iothub::model::{format_etag, parse_etag};
use fleetline_twins::Section;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};

use crate::testkit::{KEY, World, until};

fn file(lines: &[Value]) -> String {
    lines.iter().map(|line| format!("{line}\n")).collect()
}

async fn import(world: &World, text: &str) -> Value {
    let (status, outcome) = world.request(1, "POST", "/hub/devices/import", text.into()).await;
    assert_eq!(status, 200, "{outcome}");
    outcome
}

/// All lines, without the values that differ between hubs.
async fn export(world: &World) -> Vec<Value> {
    let (_, text) = world.request(1, "GET", "/hub/devices/export", Value::Null).await;
    let line = |text| {
        let mut line: Value = serde_json::from_str(text).unwrap();
        for side in ["desired", "reported"] {
            line["properties"][side]["$metadata"].take();
        }
        line
    };
    text.as_str().unwrap().lines().map(line).collect()
}

fn lines_of(problems: &Value) -> Vec<&Value> {
    problems.as_array().unwrap().iter().map(|problem| &problem["line"]).collect()
}

#[tokio::test(start_paused = true)]
async fn a_line_changes_only_the_fields_that_it_mentions() {
    let world = World::new(1, 3);
    let scope = "ms-azure-iot-edge://gateway-637";
    let lines = [
        json!({"id": "gateway", "capabilities": {"iotEdge": true}, "deviceScope": scope}),
        json!({"id": "leaf", "deviceScope": scope, "status": "disabled", "statusReason": "why"}),
        json!({"id": "leaf", "moduleId": "m", "managedBy": "me"}),
    ];
    assert_eq!(import(&world, &file(&lines)).await["created"], 3);
    let keys = [DeviceKey::device("gateway"), DeviceKey::device("leaf"), DeviceKey::module("leaf", "m")];
    let specs = || keys.each_ref().map(|key| world.hub.view(key).device.spec);
    let before = specs();
    let lines = [
        json!({"id": "gateway", "tags": {"site": "b"}, "capabilities": {}, "authentication": {}}),
        json!({"id": "leaf", "tags": {"site": "b"}, "status": "disabled", "parentScopes": null}),
        json!({"id": "leaf", "moduleId": "m", "tags": {"site": "b"}}),
    ];
    assert_eq!(import(&world, &file(&lines)).await["updated"], 3);
    assert_eq!(specs(), before);

    let lines = [
        json!({"id": "gateway", "capabilities": {"iotEdge": false}}),
        json!({"id": "leaf", "parentScopes": [], "statusReason": ""}),
        json!({"id": "leaf", "moduleId": "m", "managedBy": ""}),
    ];
    assert_eq!(import(&world, &file(&lines)).await["updated"], 3);
    let [gateway, leaf, module] = specs();
    assert!(!gateway.edge && leaf.disabled && leaf.parent_scopes.is_empty());
    assert_eq!([leaf.device_scope, leaf.status_reason, module.managed_by], ["", "", ""]);
}

#[tokio::test(start_paused = true)]
async fn a_system_module_changes_its_manager_only_if_the_line_names_one() {
    let world = World::new(1, 3);
    let gateway = json!({"id": "gateway", "capabilities": {"iotEdge": true}});
    assert_eq!(import(&world, &file(&[gateway])).await["created"], 1);
    for (line, expected) in [
        (json!({"id": "gateway", "moduleId": "$edgeHub", "tags": {"site": "a"}}), "iotEdge"),
        (json!({"id": "gateway", "moduleId": "$edgeHub", "managedBy": "me"}), "me"),
        (json!({"id": "gateway", "moduleId": "$edgeHub", "tags": {"site": "b"}}), "me"),
    ] {
        assert_eq!(import(&world, &file(&[line])).await["updated"], 1);
        let module = world.hub.view(&DeviceKey::module("gateway", "$edgeHub"));
        assert_eq!(module.device.spec.managed_by, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn importing_an_export_clears_the_fields_that_were_set_since() {
    let world = World::new(1, 3);
    let lines = [
        json!({"id": "lower", "capabilities": {"iotEdge": true}, "deviceScope": "ms-azure-iot-edge://lower-1"}),
        json!({"id": "leaf"}),
        json!({"id": "leaf", "moduleId": "m"}),
    ];
    assert_eq!(import(&world, &file(&lines)).await["created"], 3);
    let keys = [DeviceKey::device("lower"), DeviceKey::device("leaf"), DeviceKey::module("leaf", "m")];
    let specs = || keys.each_ref().map(|key| world.hub.view(key).device.spec);
    let (before, exported) = (specs(), export(&world).await);
    let scope = "ms-azure-iot-edge://gateway-637";
    let lines = [
        json!({"id": "lower", "parentScopes": [scope]}),
        json!({"id": "leaf", "deviceScope": scope, "status": "disabled", "statusReason": "why"}),
        json!({"id": "leaf", "moduleId": "m", "managedBy": "me"}),
    ];
    assert_eq!(import(&world, &file(&lines)).await["updated"], 3);
    assert!(specs().iter().zip(&before).all(|(changed, old)| changed != old));
    assert_eq!(import(&world, &file(&exported)).await["errors"], json!([]));
    assert_eq!(specs(), before);
}

#[tokio::test(start_paused = true)]
async fn an_export_imports_into_another_hub_without_a_difference() {
    let (first, second) = (World::new(1, 3), World::new(1, 3));
    let scope = "ms-azure-iot-edge://gateway-637";
    let properties =
        json!({"desired": {"a": {"b": 1.5}, "$version": 40}, "reported": {"c": [1], "$version": 7}});
    let thumbprint = json!({"x509Thumbprint": {"primaryThumbprint": "AB".repeat(20)}});
    let mut lines = vec![
        json!({"id": "leaf", "moduleId": "m", "managedBy": "me", "properties": properties}),
        json!({"id": "leaf", "deviceScope": scope, "status": "disabled", "statusReason": "why", "modelId": "dtmi:x;1"}),
        json!({"id": "gateway", "capabilities": {"iotEdge": true}, "deviceScope": scope, "authentication": thumbprint}),
    ];
    lines.extend((0..600).map(|number| json!({"id": format!("d{number}"), "tags": {"n": number}})));
    assert_eq!(import(&first, &file(&lines)).await["created"], 603);

    let mut exported = export(&first).await;
    let module = exported.iter().find(|line| line["moduleId"] == "m").unwrap();
    assert_eq!(module["properties"]["desired"], json!({"a": {"b": 1.5}, "$version": 40, "$metadata": null}));
    assert_eq!(module["properties"]["reported"], json!({"c": [1], "$version": 7, "$metadata": null}));
    assert_eq!(first.twin("leaf").await.twin.model_id, "dtmi:x;1");
    assert_eq!(import(&second, &file(&exported)).await["errors"], json!([]));
    // The import updates the system modules, which their device has created.
    for line in exported.iter_mut().filter(|line| line["managedBy"] == "iotEdge") {
        line["eTag"] = json!(format_etag(parse_etag(line["eTag"].as_str().unwrap()).unwrap() + 1));
    }
    assert_eq!(export(&second).await, exported);
}

#[tokio::test(start_paused = true)]
async fn only_the_given_parts_that_differ_are_replaced() {
    let world = World::new(1, 1);
    let keys = json!({"symmetricKey": {"primaryKey": KEY, "secondaryKey": KEY}});
    let properties = json!({"desired": {"a": 1, "b": 1, "$version": 40}, "reported": {"c": 1}});
    let line =
        file(&[json!({"id": "d", "authentication": keys, "tags": {"t": 1}, "properties": properties})]);
    import(&world, &line).await;
    let before = world.twin("d").await;
    assert_eq!(import(&world, &line).await["updated"], 1);
    assert_eq!(world.twin("d").await.twin, before.twin);

    import(
        &world,
        &file(&[json!({"id": "d", "properties": {"desired": {"a": 2, "$version": 3}, "reported": {}}})]),
    )
    .await;
    let after = world.twin("d").await;
    let desired = Section::decode(&after.twin.desired).unwrap();
    assert_eq!(Value::Object(desired.device_json()), json!({"a": 2, "$version": 41}));
    assert!(Section::decode(&after.twin.reported).unwrap().document.is_empty());
    assert_eq!((after.twin.tags, after.device.spec), (before.twin.tags, before.device.spec));
}

#[tokio::test(start_paused = true)]
async fn a_merging_line_keeps_the_values_that_it_lacks() {
    let world = World::new(1, 3);
    let line = |id: &str, mode: &str, tags: Value| json!({"id": id, "importMode": mode, "tags": tags, "properties": {"desired": tags}});
    let first = json!({"model": "1.10", "place": {"city": "Lyon"}});
    let created = [line("a", "createOrMerge", first.clone()), line("b", "createOrMerge", first)];
    assert_eq!(import(&world, &file(&created)).await["created"], 2);
    let identity = world.twin("a").await.device;

    let second = json!({"place": {"room": "007"}});
    let mut lines = [("a", "createOrMerge"), ("b", "merge"), ("c", "merge")]
        .map(|(id, mode)| line(id, mode, second.clone()));
    lines[1]["status"] = "disabled".into();
    let outcome = import(&world, &file(&lines)).await;
    assert_eq!([&outcome["created"], &outcome["updated"]], [0, 2]);
    assert_eq!(lines_of(&outcome["errors"]), [3]);
    let expected = json!({"model": "1.10", "place": {"city": "Lyon", "room": "007"}});
    for id in ["a", "b"] {
        let twin = world.twin(id).await.twin;
        assert_eq!(serde_json::from_slice::<Value>(&twin.tags).unwrap(), expected);
        assert_eq!(Value::Object(Section::decode(&twin.desired).unwrap().document), expected);
    }
    assert_eq!(world.twin("a").await.device, identity);
    assert!(world.twin("b").await.device.spec.disabled);
}

#[tokio::test(start_paused = true)]
async fn a_merging_line_that_fails_names_the_cause_and_what_it_has_applied() {
    let world = World::new(1, 1);
    world.put_device("old", json!({})).await;
    let short_key = json!({"symmetricKey": {"primaryKey": "AA=="}});
    let lines = ["old", "new"].map(
        |id| json!({"id": id, "importMode": "createOrMerge", "authentication": short_key, "tags": {"t": 1}}),
    );
    let outcome = import(&world, &file(&lines)).await;
    for (index, is_merged) in [(0, true), (1, false)] {
        let error = outcome["errors"][index]["errorStatus"].as_str().unwrap();
        assert!(
            error.contains("--allow-short-keys") && error.contains("were merged") == is_merged,
            "{error}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_merging_line_keeps_the_other_thumbprint() {
    let world = World::new(1, 1);
    let [a, b, c] = ["AA", "BB", "CC"].map(|byte| byte.repeat(20));
    for (mode, given, expected) in [
        ("createOrMerge", json!({"primaryThumbprint": a}), [a.as_str(), ""]),
        ("createOrMerge", json!({"secondaryThumbprint": b}), [a.as_str(), b.as_str()]),
        ("merge", json!({"primaryThumbprint": c}), [c.as_str(), b.as_str()]),
        ("update", json!({"primaryThumbprint": a}), [a.as_str(), ""]),
    ] {
        let line = json!({"id": "d", "importMode": mode, "authentication": {"x509Thumbprint": given}});
        assert_eq!(import(&world, &file(&[line])).await["errors"], json!([]));
        let auth = world.twin("d").await.device.spec.auth;
        assert_eq!([auth.primary_thumbprint, auth.secondary_thumbprint], expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_check_names_the_effects_of_each_line() {
    let world = World::new(1, 3);
    let keys = |key: &str| json!({"symmetricKey": {"primaryKey": key}});
    let tags = json!({"model": "m", "place": {"city": "Lyon"}});
    import(&world, &file(&[json!({"id": "d", "authentication": keys(KEY), "tags": tags})])).await;
    let moved = json!({"place": {"city": "Nice", "room": 7}});
    for (line, expected) in [
        (json!({"id": "d", "authentication": keys(KEY), "tags": tags}), json!(["unchanged"])),
        (
            json!({"id": "d", "tags": moved}),
            json!(["removes tags.model", "changes tags.place.city", "adds tags.place.room"]),
        ),
        (
            json!({"id": "d", "importMode": "createOrMerge", "tags": moved}),
            json!(["changes tags.place.city", "adds tags.place.room"]),
        ),
        (
            json!({"id": "d", "status": "disabled", "authentication": keys(&KEY.replace('A', "B"))}),
            json!(["disables", "changes primaryKey"]),
        ),
        (json!({"id": "d", "importMode": "create"}), json!(["fails, because it exists"])),
        (json!({"id": "e", "importMode": "merge"}), json!(["fails, because it doesn't exist"])),
        (
            json!({"id": "e", "importMode": "createOrMerge", "properties": {"desired": {"rate": 5}}}),
            json!(["new, with a random key", "adds desired.rate"]),
        ),
        (json!({"id": "e", "authentication": keys(KEY)}), json!(["new"])),
    ] {
        let text = file(std::slice::from_ref(&line));
        let (_, checked) = world.request(1, "POST", "/hub/devices/import/check", text.into()).await;
        assert_eq!(checked["valid"][0]["effects"], expected, "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_policy_that_may_not_change_twins_cannot_import() {
    let world = World::new(1, 1);
    let headers = world.authorization("registryReadWrite");
    for (actions, status) in [(vec![], 200), (vec!["!twins/write".to_owned()], 401)] {
        world.hub.set(|settings| settings.policies.get_mut("registryReadWrite").unwrap().actions = actions);
        let body = file(&[json!({"id": "d", "tags": {"t": 1}})]).into();
        assert_eq!(world.send(1, "POST", "/hub/devices/import", &headers, body).await.status, status);
    }
}

#[tokio::test(start_paused = true)]
async fn each_mode_has_its_condition() {
    let world = World::new(1, 3);
    let line = |id: &str, mode: &str, etag: u64, tag: u32| json!({"id": id, "importMode": mode, "eTag": format_etag(etag), "tags": {"t": tag}});
    let lines = [
        line("a", "create", 1, 1),
        line("a", "create", 1, 2),
        line("b", "update", 1, 3),
        line("b", "createOrUpdateIfMatchETag", 1, 4),
        line("c", "delete", 1, 7),
        line("c", "createOrUpdate", 1, 8),
    ];
    let outcome = import(&world, &file(&lines)).await;
    assert_eq!([&outcome["created"], &outcome["updated"], &outcome["deleted"]], [3, 0, 0]);
    assert_eq!(lines_of(&outcome["errors"]), [2, 3]);
    assert_eq!(lines_of(&outcome["skipped"]), [5]);

    let (b, c) = (world.twin("b").await.device.etag, world.twin("c").await.device.etag);
    let lines = [
        line("b", "createOrUpdateIfMatchETag", b, 5),
        line("b", "createOrUpdateIfMatchETag", b, 6),
        line("c", "updateTwin", c, 9),
        line("c", "deleteIfMatchETag", c, 10),
    ];
    let outcome = import(&world, &file(&lines)).await;
    assert_eq!([&outcome["created"], &outcome["updated"], &outcome["deleted"]], [0, 2, 1]);
    assert_eq!(lines_of(&outcome["errors"]), [2]);
    assert_eq!(world.twin("a").await.twin.tags, r#"{"t":1}"#);
    assert_eq!(world.twin("b").await.twin.tags, r#"{"t":5}"#);
}

#[tokio::test(start_paused = true)]
async fn a_refused_import_changes_nothing() {
    let text = "{\"id\":\"d\"}\n{\"id\":\"e\",\"tags\":{\"$\":1}}";
    let world = World::new(1, 1);
    let (status, error) = world.request(1, "POST", "/hub/devices/import", text.into()).await;
    assert!(status == 400 && error.to_string().contains("line 2, column 18"), "{error}");
    assert!(world.hub.find(&DeviceKey::device("d")).is_none());
}

/// A container with one file. It holds back its answer to each block of the error log until it is released.
struct Container {
    text: Bytes,
    block_arrived: Notify,
    is_released: watch::Sender<bool>,
}

impl Container {
    fn new(text: String) -> Arc<Container> {
        let is_released = watch::Sender::new(false);
        Arc::new(Container { text: text.into(), block_arrived: Notify::new(), is_released })
    }

    /// Serves the container to a hub, and returns the request of a job that imports its file.
    async fn serve(self: Arc<Self>, world: &World) -> Value {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/container?sig=secret", listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let container = self.clone();
                let service = service_fn(move |request| container.clone().answer(request));
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        world.hub.put("fleet", r#"{"containerHosts":["127.0.0.1"]}"#);
        json!({"type": "import", "inputBlobContainerUri": url, "outputBlobContainerUri": url})
    }

    async fn answer(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<Response<Full<Bytes>>, Infallible> {
        let (head, body) = request.into_parts();
        drop(body.collect().await);
        let mut body = if head.method == Method::PUT { Bytes::new() } else { self.text.clone() };
        if let Some(range) = head.headers.get("range") {
            let (first, last) = range.to_str().unwrap()["bytes=".len()..].split_once('-').unwrap();
            body = body.slice(first.parse::<usize>().unwrap()..=last.parse().unwrap());
        }
        if head.uri.query().unwrap().contains("blockid") {
            self.block_arrived.notify_one();
            self.is_released.subscribe().wait_for(|is_released| *is_released).await.unwrap();
        }
        Ok(Response::builder()
            .header("etag", "\"1\"")
            .header("content-length", body.len())
            .body(Full::new(body))
            .unwrap())
    }
}

/// An import of two pieces that has applied its first piece, and hasn't stored that progress yet.
struct HeldImport {
    world: World,
    container: Arc<Container>,
    request: Value,
    path: String,
}

impl HeldImport {
    async fn start() -> HeldImport {
        let first = file(&[json!({"id": "first"}), json!({"id": "missing", "importMode": "update"})]);
        let text = first + &"\n".repeat(IMPORT_PIECE_LINES_MAX) + &file(&[json!({"id": "second"})]);
        let container = Container::new(text);
        let world = World::new(2, 3);
        let request = container.clone().serve(&world).await;
        let (status, job) = world.request(2, "POST", "/jobs/create", request.clone()).await;
        assert_eq!(status, 200, "{job}");
        let path = format!("/jobs/{}", job["jobId"].as_str().unwrap());
        tokio::select! {
            () = container.block_arrived.notified() => {}
            job = ended(&world, 2, &path) => panic!("the job has ended early: {job}"),
        }
        HeldImport { world, container, request, path }
    }
}

async fn ended(world: &World, node: u64, path: &str) -> Value {
    let read = async || world.request(node, "GET", path, Value::Null).await.1;
    until(async || read().await["endTimeUtc"].is_string()).await;
    read().await
}

#[tokio::test]
async fn a_short_key_is_imported_only_with_the_override() {
    let world = World::new(1, 1);
    let line =
        |id: &str| file(&[json!({"id": id, "authentication": {"symmetricKey": {"primaryKey": "AA=="}}})]);
    let errors = import(&world, &line("a")).await["errors"].to_string();
    assert!(errors.contains("--allow-short-keys"), "{errors}");
    let (_, outcome) =
        world.request(1, "POST", "/hub/devices/import?allowShortKeys=true", line("a").into()).await;
    assert_eq!(outcome["created"], 1, "{outcome}");

    let container = Container::new(line("b"));
    container.is_released.send_replace(true);
    let mut request = container.serve(&world).await;
    request["allowShortKeys"] = true.into();
    let (_, job) = world.request(1, "POST", "/jobs/create", request).await;
    let job = ended(&world, 1, &format!("/jobs/{}", job["jobId"].as_str().unwrap())).await;
    assert_eq!(job["importResult"]["created"], 1, "{job}");
}

#[tokio::test]
async fn a_new_leader_continues_an_import_and_applies_no_line_twice() {
    let HeldImport { world, container, path, .. } = HeldImport::start().await;
    world.fail_over(1, 2);
    container.is_released.send_replace(true);
    let job = ended(&world, 2, &path).await;
    assert_eq!(job["status"], "completed", "{job}");
    for id in ["first", "second"] {
        let device = world.twin(id).await.device;
        assert_eq!(device.etag, device.created_ms * 1000, "{id} has the ETag of its creation");
    }
    assert!(job["importResult"]["notes"].to_string().contains("while a leader changed"), "{job}");
}

#[tokio::test]
async fn one_job_runs_at_a_time_until_it_is_cancelled() {
    let HeldImport { world, request, path, .. } = HeldImport::start().await;
    assert_eq!(world.request(2, "POST", "/jobs/create", request.clone()).await.0, 403);
    let (_, job) = world.request(2, "DELETE", &path, Value::Null).await;
    assert_eq!(job["status"], "cancelled", "{job}");
    assert!(world.hub.find(&DeviceKey::device("second")).is_none());

    let service = world.authorization("service");
    assert_eq!(world.send(2, "POST", "/jobs/create", &service, request.clone()).await.status, 401);
    assert_eq!(world.request(2, "POST", "/jobs/create", request).await.0, 200);
}

#[tokio::test]
async fn a_restore_cancels_an_import() {
    let HeldImport { world, path, .. } = HeldImport::start().await;
    let restored = world.restore();
    let job = ended(&restored, 1, &path).await;
    assert_eq!([&job["status"], &job["failureReason"]], ["cancelled", "the hub was restored or recovered"]);
    assert!(restored.hub.find(&DeviceKey::device("second")).is_none());
}

#[test]
fn the_manual_has_all_routes() {
    use fleetline_hub::http::rest::RestApi;
    fleetline_hub::manual::check_routes(
        "transfer",
        super::Transfer::ROUTES.iter().map(|endpoint| &endpoint.0),
    );
}

#[tokio::test(start_paused = true)]
async fn stalled_uploads_do_not_delay_an_export_or_an_import() {
    let world = World::new(1, 1);
    for id in ["a", "b"] {
        world.put_device(id, json!({})).await;
    }
    // The blank line ends the head, so the rest of the request is the start of a body that never completes.
    let headers = format!("{}content-length: 1000\r\n\r\n", world.authorization("iothubowner"));
    let upload = |_| world.send(1, "POST", "/hub/devices/import/check", &headers, Value::Null);
    let second = std::time::Duration::from_secs(1);
    let exported = async {
        tokio::time::sleep(second).await;
        let both = async {
            import(&world, &file(&[json!({ "id": "c" })])).await;
            export(&world).await
        };
        tokio::time::timeout(10 * second, both).await
    };
    tokio::select! {
        _ = futures::future::join_all((0..super::PIECES_MAX + super::SLOW_PIECES_MAX + 1).map(upload)) => panic!("the uploads didn't stall"),
        lines = exported => assert_eq!(lines.unwrap().len(), 3),
    }
}
