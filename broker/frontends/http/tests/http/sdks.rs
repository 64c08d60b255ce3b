//! Requests as single SDKs and tools send them, where these differ from what the others do.

use fleetline_devices::{AuthKind, CertificateProof, DeviceKey};
use serde_json::{Value, json};

use crate::integration::twins::query;
use crate::integration::world::{DEVICE_KEY, VERSION, World};

const EVENTS: &str = "/devices/d/messages/events";
const COMMANDS: &str = "/devices/d/messages/deviceBound";

/// Java has no PATCH: it sends POST and a header.
#[tokio::test]
async fn java_patches_a_twin() {
    let world = World::new();
    world.add_device("d").await;
    let patch = "X-HTTP-Method-Override: PATCH";
    let changed = world.owner("POST", "/twins/d", &[patch, "If-Match: \"*\""], "{\"tags\":{\"a\":1}}").await;
    assert_eq!((changed.status, changed.json()["tags"].clone()), (200, json!({"a": 1})), "{changed:?}");
    assert_eq!(world.owner("POST", "/twins/d", &[], "{}").await.status, 405);
    // Only a POST stands for something else.
    assert_eq!(world.owner("GET", "/twins/d", &["X-HTTP-Method-Override: DELETE"], "").await.status, 200);
}

/// Java's client of files reads whether they are encrypted, and its file notifications a time without a
/// fraction.
#[tokio::test]
async fn java_uploads_a_file() {
    let world = World::new();
    world.add_device("d").await;
    let begun = world.device("d", "POST", "/devices/d/files", &[], b"{\"blobName\":\"f\"}").await.json();
    let file = format!("/uploads/d/f{}", begun["sasToken"].as_str().unwrap());
    let list = "<BlockList><Latest>YjE=</Latest></BlockList>";
    for (more, body) in [("&comp=block&blockid=YjE%3D", "x"), ("&comp=blocklist", list), ("", "x")] {
        let headers = ["x-ms-blob-type: BlockBlob"];
        let put = world.connect().call("PUT", &format!("{file}{more}"), &headers, body.as_bytes()).await;
        let encrypted = put.header("x-ms-request-server-encrypted");
        assert_eq!((put.status, encrypted), (201, Some("true")), "{more}");
    }
    let got = world.connect().call("HEAD", &file, &[], b"").await;
    assert_eq!(got.header("x-ms-server-encrypted"), Some("true"));
    let done = json!({"correlationId": begun["correlationId"], "isSuccess": true}).to_string();
    world.device("d", "POST", "/devices/d/files/notifications", &[], done.as_bytes()).await;
    let event: Value = serde_json::from_slice(&world.hub.events().pop().unwrap().body).unwrap();
    let changed = event["lastUpdatedTime"].as_str().unwrap();
    assert!(changed.len() == 25 && changed.ends_with("+00:00"), "{changed}");
}

/// Java calls the time of creation as readers see it; devices of .NET take one form of it only.
#[tokio::test]
async fn times_of_creation() {
    let world = World::new();
    world.add_device("d").await;
    let header = "iothub-creation-time-utc: 2026-01-01T00:00:00Z";
    assert_eq!(world.device("d", "POST", EVENTS, &[header], b"x").await.status, 204);
    let record = world.hub.records().pop().unwrap();
    assert_eq!(
        crate::integration::messages::system(&record, fleetline_iothub::bag::SystemProperty::CreationTime)
            .as_deref(),
        Some("2026-01-01T00:00:00Z")
    );
    assert_eq!(world.owner("POST", COMMANDS, &[header], "x").await.status, 201);
    let got = world.device("d", "GET", COMMANDS, &[], b"").await;
    assert_eq!(got.header("iothub-creationtimeutc"), Some("2026-01-01T00:00:00.0000000Z"));
    let wrong = ["iothub-creationtimeutc: yesterday"];
    assert_eq!(world.owner("POST", COMMANDS, &wrong, "x").await.error(), "ArgumentInvalid");
}

/// The Azure CLI writes time-outs of a method as text, and a character set where a coding should stand.
#[tokio::test]
async fn the_cli_calls_and_simulates() {
    let world = World::new();
    world.add_device("d").await;
    let call = json!({
        "methodName": "thermostat1", "payload": {}, "responseTimeoutInSeconds": "30", "connectTimeoutInSeconds": "0",
    });
    let called = world.owner("POST", "/twins/d/methods", &[], &call.to_string()).await;
    assert_eq!(called.error(), "DeviceNotOnline");
    let headers = ["content-type: application/json", "content-encoding: utf-8"];
    assert_eq!(world.device("d", "POST", EVENTS, &headers, b"{}").await.status, 204);
    let zipped = world.device("d", "POST", EVENTS, &["content-encoding: gzip"], b"{}").await;
    assert_eq!(zipped.error(), "GenericUnsupportedMediaType");
}

/// How long a command is locked: a header of the CLI and Java, in .NET a part of the query; also for feedback.
#[tokio::test]
async fn lock_times() {
    let world = World::new();
    world.add_device("d").await;
    for (target, header, ms) in [
        (COMMANDS.to_owned(), "IotHub-MessageLockTimeout: 10", 10_000),
        (format!("{COMMANDS}?iothub-messagelocktimeout=100"), "x: y", 100_000),
        (COMMANDS.to_owned(), "iothub-messagelocktimeout: 300", 300_000),
        (COMMANDS.to_owned(), "x: y", 60_000),
    ] {
        assert_eq!(world.owner("POST", COMMANDS, &["iothub-ack: full"], "c").await.status, 201);
        let got = async || world.device("d", "GET", &target, &[header], b"").await;
        let token = got().await.header("etag").unwrap().trim_matches('"').to_owned();
        world.hub.advance(ms - 1);
        assert_eq!(got().await.status, 204, "{target} {header}");
        world.hub.advance(2);
        let again = got().await;
        assert_eq!(again.status, 200, "{target} {header}");
        assert_ne!(again.header("etag").unwrap().trim_matches('"'), token);
        let settled = format!("{COMMANDS}/{}", again.header("etag").unwrap().trim_matches('"'));
        assert_eq!(world.device("d", "DELETE", &settled, &[], b"").await.status, 204);
    }
    for wrong in ["iothub-messagelocktimeout: soon", "iothub-messagelocktimeout: 301"] {
        assert_eq!(world.device("d", "GET", COMMANDS, &[wrong], b"").await.error(), "ArgumentInvalid");
    }
    let feedback = async || {
        let headers = ["iothub-messagelocktimeout: 5"];
        world.owner("GET", "/messages/serviceBound/feedback", &headers, "").await.status
    };
    assert_eq!((feedback().await, feedback().await), (200, 204));
    world.hub.advance(5001);
    assert_eq!(feedback().await, 200);
}

/// SDKs of 2016 are still in use, as in Node-RED.
#[tokio::test]
async fn old_versions() {
    let world = World::new();
    world.add_device("d").await;
    let target = format!("{EVENTS}?api-version=2016-04-30");
    assert_eq!(world.connect().call("POST", &target, &[&world.own("d")], b"x").await.status, 204);
}

/// The Azure CLI regenerates keys by an update with empty ones. What an update doesn't name stays.
#[tokio::test]
async fn empty_keys_ask_for_new_ones() {
    let world = World::new();
    let mut device = world.add_device("d").await;
    let mut module = world.owner("PUT", "/devices/d/modules/m", &[], "{}").await.json();
    for (target, identity) in [("/devices/d", &mut device), ("/devices/d/modules/m", &mut module)] {
        let old = identity["authentication"]["symmetricKey"].clone();
        identity["authentication"]["symmetricKey"] = json!({"primaryKey": "", "secondaryKey": null});
        let new = world.owner("PUT", target, &["If-Match: \"*\""], &identity.to_string()).await.json();
        let new = &new["authentication"]["symmetricKey"];
        assert_ne!(new["primaryKey"], old["primaryKey"]);
        assert_eq!(
            (new["primaryKey"].as_str().unwrap().len(), &new["secondaryKey"]),
            (44, &old["secondaryKey"])
        );
    }
    // The stolen key is out; the other one still signs.
    assert_eq!(world.device("d", "POST", EVENTS, &[], b"x").await.status, 204);
    device["authentication"]["symmetricKey"] = json!({"primaryKey": "", "secondaryKey": ""});
    let bulk = json!([{"id": "d", "importMode": "update", "authentication": device["authentication"]}]);
    assert_eq!(world.owner("POST", "/devices", &[], &bulk.to_string()).await.status, 200);
    assert_eq!(world.device("d", "POST", EVENTS, &[], b"x").await.status, 401);
}

/// IoT Edge's identity service makes, changes, lists and removes modules with the device's own proof, and
/// gives keys to the agent that the hub has made.
#[tokio::test]
async fn a_device_manages_its_modules() {
    const MODULES: &str = "/devices/d/modules?api-version=2017-11-08-preview";
    let world = World::new();
    for device in ["d", "e"] {
        let keys = json!({"primaryKey": DEVICE_KEY, "secondaryKey": DEVICE_KEY});
        let body = json!({"capabilities": {"iotEdge": true}, "authentication": {"symmetricKey": keys}});
        world.owner("PUT", &format!("/devices/{device}"), &[], &body.to_string()).await;
    }
    let own = world.own("d");
    let call = async |method: &str, target: &str, headers: &[&str], body: &Value| {
        let headers = [headers, &[own.as_str()]].concat();
        let body = if body.is_null() { String::new() } else { body.to_string() };
        world.connect().call(method, target, &headers, body.as_bytes()).await
    };
    let auth = json!({"symmetricKey": {"primaryKey": DEVICE_KEY, "secondaryKey": DEVICE_KEY}, "type": "sas"});
    let module =
        |id: &str| json!({"moduleId": id, "managedBy": "IotEdge", "deviceId": "d", "authentication": auth});
    let of = |id: &str| MODULES.replace('?', &format!("/{id}?"));
    let made = call("PUT", &of("m"), &[], &module("m")).await;
    assert_eq!((made.status, made.json()["managedBy"].clone()), (200, json!("IotEdge")), "{made:?}");
    for id in ["m", "%24edgeAgent"] {
        let changed = call("PUT", &of(id), &["if-match: *"], &module(&id.replace("%24", "$"))).await;
        assert_eq!(changed.status, 200, "{changed:?}");
        assert_eq!(changed.json()["authentication"]["symmetricKey"]["primaryKey"], json!(DEVICE_KEY));
    }
    assert_eq!(call("GET", MODULES, &[], &Value::Null).await.json().as_array().unwrap().len(), 3);
    assert_eq!(call("GET", &of("m"), &[], &Value::Null).await.status, 200);
    assert_eq!(call("DELETE", &of("m"), &["if-match: *"], &Value::Null).await.status, 204);
    let of_hub = call("DELETE", &of("%24edgeAgent"), &["if-match: *"], &Value::Null).await;
    assert_eq!(of_hub.error(), "SystemModuleModifyUnauthorizedAccess");
    // Nothing else of the registry, and nobody else's modules.
    let other = MODULES.replace("/d/", "/e/");
    for (method, target) in
        [("GET", "/devices/d?api-version=2021-04-12"), ("GET", other.as_str()), ("DELETE", &other)]
    {
        let refused = call(method, target, &[], &Value::Null).await;
        assert!(matches!(refused.status, 401 | 405), "{method} {target}: {refused:?}");
    }
    // A module isn't its device, and a disabled device manages nothing.
    let of_module = world.own("d/modules/$edgeAgent");
    assert_eq!(world.request(&of_module, "GET", "/devices/d/modules", &[], b"").await.status, 401);
    world.disable("d").await;
    assert_eq!(call("GET", MODULES, &[], &Value::Null).await.status, 404);
    let row = world.hub.view(&DeviceKey::module("d", "$edgeAgent")).device;
    assert_eq!(row.spec.auth.kind, AuthKind::Sas as i32);
}

/// The same with a certificate.
#[tokio::test]
async fn a_device_manages_its_modules_by_certificate() {
    let world = World::new();
    let print = "AB".repeat(20);
    let own = json!({"authentication": {"x509Thumbprint": {"primaryThumbprint": print}}}).to_string();
    world.owner("PUT", "/devices/d", &[], &own).await;
    for (sha1, status) in [(print, 200), ("CD".repeat(20), 401)] {
        let mut client = world.connect_with(CertificateProof { sha1, ..CertificateProof::default() }, false);
        let target = format!("/devices/d/modules?{VERSION}");
        assert_eq!(client.call("GET", &target, &[], b"").await.status, status);
    }
}

/// As the test of .NET's `RegistryManager` does it: the scope of a gateway becomes the parent of the next one.
#[tokio::test]
async fn edge_scopes() {
    let world = World::new();
    let put = async |id: &str, body: Value| {
        world.owner("PUT", &format!("/devices/{id}"), &[], &body.to_string()).await.json()
    };
    let edge = json!({"iotEdge": true});
    let upper = put("upper", json!({"capabilities": edge, "parentScopes": []})).await;
    let scope = upper["deviceScope"].as_str().unwrap();
    assert!(scope.starts_with("ms-azure-iot-edge://upper-"), "{scope}");
    let lower = put("lower", json!({"capabilities": edge, "parentScopes": [scope]})).await;
    assert_eq!(lower["parentScopes"], json!([scope]));
    assert_ne!(lower["deviceScope"], upper["deviceScope"]);
    let leaf = put("leaf", json!({"deviceScope": lower["deviceScope"]})).await;
    assert_eq!(
        (&leaf["deviceScope"], &leaf["parentScopes"]),
        (&lower["deviceScope"], &json!([lower["deviceScope"]]))
    );
    let twin = world.owner("GET", "/twins/upper", &[], "").await.json();
    assert_eq!(twin["deviceScope"], upper["deviceScope"]);
    // An update keeps it. The CLI moves a device to another gateway by its scope alone, and removes it so.
    let kept =
        world.owner("PUT", "/devices/upper", &["If-Match: *"], "{\"capabilities\":{\"iotEdge\":true}}").await;
    assert_eq!(kept.json()["deviceScope"], upper["deviceScope"]);
    for (to, parents) in [(scope, json!([scope])), ("", json!([]))] {
        let mut moved = leaf.clone();
        moved["deviceScope"] = to.into();
        let moved = world.owner("PUT", "/devices/leaf", &["If-Match: *"], &moved.to_string()).await.json();
        assert_eq!(moved["parentScopes"], parents);
    }
    let mut bulk = json!([{"id": "b", "deviceScope": scope, "importMode": "create"}]);
    assert_eq!(world.owner("POST", "/devices", &[], &bulk.to_string()).await.status, 200);
    assert_eq!(world.owner("GET", "/devices/b", &[], "").await.json()["parentScopes"], json!([scope]));
    bulk[0]["importMode"] = "delete".into();
    assert_eq!(world.owner("POST", "/devices", &[], &bulk.to_string()).await.status, 200);
}

/// .NET has an exception of its own for one module too many.
#[tokio::test]
async fn too_many_modules() {
    let world = World::new();
    world.add_device("d").await;
    let module = |number: usize| json!({"id": "d", "moduleId": format!("m{number}"), "importMode": "create"});
    let fifty: Vec<Value> = (0..50).map(module).collect();
    assert_eq!(world.owner("POST", "/devices", &[], &json!(fifty).to_string()).await.status, 200);
    let one_more = world.owner("PUT", "/devices/d/modules/m50", &[], "{}").await;
    assert_eq!((one_more.status, one_more.error().as_str()), (413, "TooManyModulesOnDevice"));
    let one_more = world.owner("POST", "/devices", &[], &json!([module(50)]).to_string()).await;
    assert_eq!(one_more.json()["errors"][0]["errorCode"], json!(413_003));
}

/// Java asks for the next page whenever there is a continuation, and fails when it is empty. Go writes the
/// name of the query large.
#[tokio::test]
async fn pages_of_a_query() {
    let world = World::new();
    for number in 0..60 {
        world.add_device(&format!("d{number:02}")).await;
    }
    for (text, size, pages) in [
        ("SELECT * FROM devices", 60, 1),
        ("SELECT * FROM devices", 59, 2),
        ("SELECT * FROM devices", 30, 2),
        ("SELECT * FROM devices WHERE deviceId = 'd33'", 1, 1),
        ("SELECT * FROM devices WHERE STARTSWITH(id, 'd0')", 5, 2),
    ] {
        let mut count = 0;
        let mut token = String::new();
        loop {
            let headers = [format!("x-ms-max-item-count: {size}"), format!("x-ms-continuation: {token}")];
            let (ids, next) = query(&world, text, &[&headers[0], &headers[1]]).await;
            assert!(!ids.is_empty(), "{text}, {size}");
            count += 1;
            let Some(next) = next else { break };
            token = next;
        }
        assert_eq!(count, pages, "{text}, {size}");
    }
    let go = world.owner("POST", "/devices/query", &[], "{\"Query\":\"SELECT * FROM devices\"}").await;
    assert_eq!(go.json().as_array().unwrap().len(), 60);
}
