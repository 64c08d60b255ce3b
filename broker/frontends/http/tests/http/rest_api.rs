//! A service's REST API behind the front end: authorization, the audit log, and responses that last.

use std::sync::Arc;

use fleetline_access::Action;
use fleetline_access::audit::{Audit, Kind};
use fleetline_access::ip_filter::Access;
use fleetline_access::route::Route;
use fleetline_devices::{Condition, Op, PutDocument};
use fleetline_http_front::NodeQueries;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::reply;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestError, RestRequest, RestResult, json_response};
use fleetline_types::PartitionId;
use http::StatusCode;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::integration::world::World;

struct Notes(Arc<dyn DeviceHub>);

impl RestApi for Notes {
    const KIND: &'static str = "notes";
    const PREFIX: &'static str = "/hub/notes";
    const ROUTES: &'static [Endpoint<Self>] = &[
        Endpoint(
            Route::new("PUT /hub/notes/{*name}", Action::WriteSettings, "").audited(Kind::Hub, "write note"),
            |_, request| Box::pin(write(request)),
        ),
        Endpoint(Route::new("GET /hub/notes", Action::ListenMqtt, ""), |_, request| {
            Box::pin(follow(request))
        }),
    ];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.0.clone()
    }
}

async fn write(request: RestRequest) -> RestResult {
    if let Some(original) = request.query.get("copyOf") {
        request.set_audited_object(original.to_owned());
        return Err(RestError::unauthorized());
    }
    Ok(json_response(StatusCode::OK, &json!(request.params.get("name"))))
}

async fn follow(request: RestRequest) -> RestResult {
    Ok(reply::with_body(
        StatusCode::OK,
        reply::lasting(futures::stream::pending(), request.still_authorized()),
    ))
}

fn world() -> World {
    let mut world = World::new();
    let mounts = &mut Arc::get_mut(&mut world.context).unwrap().mounts;
    mounts.push(Arc::new(Notes(world.hub.node(1))));
    mounts.push(NodeQueries::new(world.hub.node(1)));
    world
}

/// However a path is spelled, the audit log names the object that the handler gets.
#[tokio::test]
async fn the_audit_log_has_each_request() {
    let directory = tempfile::tempdir().unwrap();
    let world = world();
    *world.hub.audit.lock() = Some(Audit::open(directory.path(), false).unwrap());
    let mut expected = Vec::new();
    let mut expect = |caller: &str, outcome: &str| {
        world.hub.advance(1000);
        expected.push(json!([caller, "write note", "a b", outcome]));
    };
    for path in ["/hub/notes/a%20b", "/hub/notes//a%20b", "/hub/notes/%61%20b//"] {
        assert_eq!(world.owner("PUT", path, &[], "").await.json(), "a b");
        expect("policy iothubowner", "done");
    }
    let service = world.policy("service");
    assert_eq!(world.request(&service, "PUT", "/hub/notes/a%20b", &[], b"").await.status, 401);
    expect("policy service", "refused");
    assert_eq!(world.owner("PUT", "/hub/notes/c?copyOf=a%20b", &[], "").await.status, 401);
    expect("policy iothubowner", "refused");
    world.hub.set(|settings| settings.access = Access::nobody());
    assert_eq!(world.owner("PUT", "/hub/notes/a%20b", &[], "").await.status, 401);
    expect("policy iothubowner", "refused");
    world.hub.set(|settings| settings.access = Access::default());
    assert_eq!(world.owner("GET", "/hub/notes/a", &[], "").await.status, 405);

    let log = world.owner("GET", "/hub/audit", &[], "").await.json();
    let fields = |entry: &Value| json!([entry["caller"], entry["action"], entry["object"], entry["outcome"]]);
    assert_eq!(log["entries"].as_array().unwrap().iter().map(fields).collect::<Vec<_>>(), expected);
    assert_eq!((&log["entries"][0]["node"], &log["missing"]), (&json!(1), &json!([])));
    let newest = world.owner("GET", "/hub/audit?limit=1", &[], "").await.json();
    assert_eq!(fields(&newest["entries"][0]), json!(["policy iothubowner", "read audit log", "", "done"]));
    assert_eq!(world.owner("GET", "/hub/audit?since=yesterday", &[], "").await.status, 400);
    assert_eq!(world.request(&service, "GET", "/hub/audit", &[], b"").await.status, 401);
}

#[tokio::test]
async fn the_audit_log_has_the_replicated_entries_of_a_former_node() {
    let world = world();
    let line = r#"{"time":"2026-12-21T17:05:09.0000000Z","action":"delete device"}"#;
    for (name, value) in [("audit/logs/a", r#"{"node":7,"set":"hub"}"#), ("audit/chunks/a/f", line)] {
        let put = PutDocument {
            name: name.into(),
            value: value.into(),
            condition: Condition::upsert(),
            delete: false,
        };
        world.node.change(PartitionId(0), Op::PutDocument(put)).await.unwrap();
    }
    let log = world.owner("GET", "/hub/audit", &[], "").await.json();
    let entry = json!({"time": "2026-12-21T17:05:09.0000000Z", "action": "delete device", "node": 7});
    assert_eq!(log, json!({"entries": [entry], "missing": []}));
    world.hub.lead(PartitionId(0), None);
    assert!(world.owner("GET", "/hub/audit", &[], "").await.json()["replicaError"].is_string());
}

#[tokio::test(start_paused = true)]
async fn an_ip_rule_ends_a_lasting_response() {
    let world = world();
    let mut client = world.connect();
    let head = format!(
        "GET /hub/notes HTTP/1.1\r\nhost: h\r\nconnection: close\r\n{}\r\n\r\n",
        world.policy("service")
    );
    client.io.write_all(head.as_bytes()).await.unwrap();
    // The clock is paused, so this limit passes as soon as nothing else can happen.
    let hour = std::time::Duration::from_secs(3600);
    let mut response = Vec::new();
    assert!(tokio::time::timeout(hour, client.io.read_to_end(&mut response)).await.is_err());
    assert!(response.starts_with(b"HTTP/1.1 200"));
    world.hub.set(|settings| settings.access = Access::nobody());
    tokio::time::timeout(hour, client.io.read_to_end(&mut response)).await.unwrap().unwrap();
}
