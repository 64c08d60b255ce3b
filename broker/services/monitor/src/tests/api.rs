//! The REST routes.

use bytes::Bytes;
use fleetline_access::Principal;
use fleetline_access::oidc::Role;
use fleetline_access::route::find;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::http::mount::PeerInfo;
use fleetline_hub::http::rest::{Endpoint, RestApi, RestRequest};
use fleetline_hub::manual::check_routes;
use fleetline_hub::memory::Fate;
use fleetline_runtime::Service;
use fleetline_runtime::trouble::TroubleService;
use fleetline_types::utc::format_time;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use super::world::{World, pass};
use crate::api::Api;

async fn world_with(devices: &[&str]) -> World {
    let world = World::new(2, 4);
    devices.iter().for_each(|device| world.create(device, &json!({})));
    pass(1).await;
    world
}

/// Raises the manual alarm `leak`, and returns its path.
async fn raise(world: &World, device: &str, severity: &str) -> String {
    pass(1).await;
    let (status, alarm) =
        world.post("/hub/alarms", &json!({ "deviceId": device, "name": "leak", "severity": severity })).await;
    assert_eq!(status, 201, "{alarm}");
    format!("/hub/alarms/{}", alarm["id"].as_str().unwrap())
}

fn devices_in(list: &Value) -> Vec<&str> {
    list.as_array().unwrap().iter().map(|entry| entry["deviceId"].as_str().unwrap()).collect()
}

/// Calls a handler as a user with this role. Returns the body, or null after an error, and the object for the audit log.
async fn call_as(
    world: &World,
    role: Role,
    method: &str,
    path: &str,
    body: &Value,
) -> (Value, Option<String>) {
    let node = world.hub.node(1);
    let routes = Api::ROUTES.iter().map(|Endpoint(route, handler)| (route, *handler));
    let found = find(routes, method, path).unwrap();
    let sent = http::Request::new(Bytes::from(body.to_string()));
    let mut request = RestRequest::buffered(node.devices(), PeerInfo::IN_PROCESS, sent);
    request.principal = Principal::Oidc { name: "anna".into(), roles: vec![role], policies: Vec::new() };
    request.params = found.params;
    let result = match (found.handler)(Api::new(node), request.hand_over()).await {
        Ok(response) => {
            serde_json::from_slice(&response.into_body().collect().await.unwrap().to_bytes()).unwrap()
        }
        Err(_) => Value::Null,
    };
    (result, request.audited_object())
}

#[tokio::test(start_paused = true)]
async fn a_manual_alarm_is_audited_with_its_device_and_name() {
    let world = world_with(&["d"]).await;
    for device in ["d", "unknown"] {
        let body = json!({ "deviceId": device, "name": "leak" });
        let (_, object) = call_as(&world, Role::Operator, "POST", "/hub/alarms", &body).await;
        assert_eq!(object, Some(format!("{device}/leak")));
    }
}

#[test]
fn the_manual_has_all_routes() {
    check_routes("alarms", Api::ROUTES.iter().map(|Endpoint(route, _)| route));
}

#[tokio::test(start_paused = true)]
async fn a_manual_alarm_is_raised_acknowledged_and_cleared_once() {
    let world = world_with(&["d"]).await;
    let path = raise(&world, "d", "critical").await;
    let (status, again) = world.post("/hub/alarms", &json!({ "deviceId": "d", "name": "leak" })).await;
    assert_eq!((status, again), (200, world.get(&path).await));

    world.hub.asks.next(Fate::unheard());
    let (status, error) = world.post(&format!("{path}/clear"), &json!({ "note": "fixed" })).await;
    assert!(status == 500 && error["Message"].as_str().unwrap().contains("outcome unknown"), "{error}");
    let (status, cleared) = world.post(&format!("{path}/clear"), &Value::Null).await;
    assert_eq!(
        (status, &cleared["clearNote"], &cleared["clearedBy"]),
        (200, &json!("fixed"), &json!("policy iothubowner"))
    );
    assert_eq!(world.get("/hub/alarms").await["total"], 1);

    for note in ["seen", "again"] {
        assert_eq!(
            world.post(&format!("{path}/ack"), &json!({ "note": note })).await.1["acknowledgeNote"],
            "seen"
        );
    }
    assert_eq!(world.get("/hub/alarms").await["total"], 0);
    assert_eq!(world.get("/hub/alarms?state=cleared&acknowledged=true").await["total"], 1);
    assert_eq!(world.history(), ["d leak raised", "d leak manual", "d leak acknowledged"]);
    let last = world.events()[2].1.to_string();
    assert!(!last.contains("seen") && !last.contains("fixed"), "{last}");
}

#[tokio::test(start_paused = true)]
async fn lists_are_filtered_and_paged_and_name_missing_partitions() {
    let world = world_with(&["a", "b", "c", "d", "e"]).await;
    for (device, severity) in
        [("a", "critical"), ("b", "info"), ("c", "warning"), ("d", "info"), ("e", "info")]
    {
        raise(&world, device, severity).await;
    }
    let (mut pages, mut query) = (Vec::new(), Some(String::new()));
    while let Some(after) = query {
        let page = world.get(&format!("/hub/alarms?limit=2{after}")).await;
        assert_eq!(page["total"], 5);
        pages.push(devices_in(&page["alarms"]).concat());
        query = page["next"].as_str().map(|next| format!("&after={next}"));
    }
    assert_eq!(pages, ["ed", "cb", "a"]);
    for (query, expected) in
        [("severity=info", "edb"), ("deviceId=c", "c"), ("rule=other", ""), ("since=1500ms", "ed")]
    {
        assert_eq!(
            devices_in(&world.get(&format!("/hub/alarms?{query}")).await["alarms"]).concat(),
            expected
        );
    }
    let trouble = world.get("/hub/trouble?limit=3").await;
    assert_eq!((devices_in(&trouble["alarms"]), &trouble["activeAlarms"]), (vec!["a", "c", "e"], &json!(5)));

    let partition = world.hub.partition_of("a");
    world.hub.lead(partition, None);
    let partial = world.get("/hub/alarms").await;
    assert_eq!(partial["missingPartitions"], json!([partition.0]));
    assert!(!devices_in(&partial["alarms"]).contains(&"a"));
}

#[tokio::test(start_paused = true)]
async fn policies_see_and_change_only_what_they_cover() {
    let world = world_with(&["north", "south"]).await;
    let connections = Connections::new(1);
    tokio::spawn(TroubleService::new(world.hub.node(1), connections.clone()).run());
    for device in ["north", "south"] {
        connections.refusals().note(device, "the token has expired", world.hub.now_ms());
    }
    let (north, south) = (raise(&world, "north", "info").await, raise(&world, "south", "info").await);
    let none = Value::Null;
    let (_, trouble) = world.request("north", "GET", "/hub/trouble", &none).await;
    assert_eq!([devices_in(&trouble["alarms"]), devices_in(&trouble["refusals"])], [["north"], ["north"]]);
    assert_eq!((&trouble["activeAlarms"], &trouble["missingNodes"]), (&json!(1), &json!([2])));
    assert_eq!(world.request("north", "GET", "/hub/alarms", &none).await.1["total"], 1);
    let (_, health) = world.request("registryRead", "GET", "/hub/devices/south/health", &none).await;
    assert_eq!(health["refusals"]["reason"], "the token has expired");
    assert!(health["alarms"][0]["rule"] == "leak" && health["alarms"][0].get("values").is_none(), "{health}");
    for (policy, method, target, status) in [
        ("north", "GET", south.clone(), 404),
        ("north", "POST", format!("{south}/ack"), 404),
        ("north", "GET", "/hub/devices/south/health".to_owned(), 401),
        ("north", "POST", "/hub/alarm-rules/test".to_owned(), 401),
        ("registryRead", "GET", north.clone(), 401),
        ("registryRead", "POST", format!("{north}/clear"), 401),
        ("north", "POST", format!("{north}/ack"), 200),
    ] {
        assert_eq!(world.request(policy, method, &target, &none).await.0, status, "{policy} {target}");
    }
    let foreign = json!({ "deviceId": "south", "name": "x" });
    assert_eq!(world.request("north", "POST", "/hub/alarms", &foreign).await.0, 401);
    assert_eq!(world.history().len(), 3);

    // The limit also holds for a policy that can't read messages.
    world.hub.set(|settings| settings.policies.get_mut("registryRead").unwrap().devices = vec!["n*".into()]);
    let (_, trouble) = world.request("registryRead", "GET", "/hub/trouble", &none).await;
    assert_eq!([devices_in(&trouble["alarms"]), devices_in(&trouble["refusals"])], [["north"], ["north"]]);
    assert_eq!(trouble["activeAlarms"], 1);
}

#[tokio::test(start_paused = true)]
async fn bad_requests_name_their_cause_and_change_nothing() {
    let world = world_with(&["d"]).await;
    let path = raise(&world, "d", "info").await;
    let (none, long) = (Value::Null, "x".repeat(1025));
    let ack = format!("{path}/ack");
    for (method, target, body, status, cause) in [
        ("GET", "/hub/alarms?state=new", none.clone(), 400, "state: unknown variant"),
        ("GET", "/hub/alarms?limit=0", none.clone(), 400, "limit: 0 is out of range"),
        ("GET", "/hub/alarms?since=soon", none.clone(), 400, "since: expected a time"),
        ("GET", "/hub/alarms?after=1", none.clone(), 400, "after:"),
        ("GET", "/hub/alarms/9-1", none.clone(), 404, "alarm 9-1"),
        ("GET", "/hub/alarms/0-1", none.clone(), 404, "alarm 0-1"),
        ("GET", "/hub/devices/x/health", none.clone(), 404, "device x"),
        ("POST", "/hub/alarms", json!({ "deviceId": "x", "name": "a" }), 404, "device x"),
        ("POST", "/hub/alarms", json!({ "deviceId": "d", "name": "a b" }), 400, "name:"),
        (
            "POST",
            "/hub/alarms",
            json!({ "deviceId": "d", "name": "a", "text": "" }),
            400,
            "unknown field `text`",
        ),
        ("POST", ack.as_str(), json!({ "note": long }), 400, "note: the text has 1025 bytes"),
        ("POST", "/hub/alarm-rules/test", json!({ "rule": { "when": "a >" } }), 400, "rule.when: line 1"),
        (
            "POST",
            "/hub/alarm-rules/test",
            json!({ "rule": { "silentFor": 10 }, "deviceId": "x" }),
            404,
            "device x",
        ),
    ] {
        let (found, error) = world.request("iothubowner", method, target, &body).await;
        assert!(
            found == status && error["Message"].as_str().unwrap().contains(cause),
            "{target}: {found} {error}"
        );
    }
    assert_eq!(world.history(), ["d leak raised"]);
    for number in 2..=21 {
        let (status, _) =
            world.post("/hub/alarms", &json!({ "deviceId": "d", "name": format!("a{number}") })).await;
        assert_eq!(status, if number <= 20 { 201 } else { 400 });
    }
}

#[tokio::test(start_paused = true)]
async fn a_rule_is_tried_on_stored_messages_without_any_effect() {
    let world = world_with(&["a", "b"]).await;
    let hot_ms = world.send("a", &json!({ "temp": 90 }));
    world.send("b", &json!({ "temp": 90 }));
    pass(30).await;
    world.send("b", &json!({ "temp": 70 }));
    let last_ms = world.send("b", &json!({ "battery": 1 }));
    pass(600).await;
    world.send("a", &json!({ "temp": 70 }));
    let (_, hot) = world
        .post("/hub/alarm-rules/test", &json!({ "rule": { "when": "$body.temp > 80", "for": "1m" } }))
        .await;
    assert_eq!([&hot["total"], &hot["messages"], &hot["skipped"]], [1, 5, 1]);
    let alarm = &hot["alarms"][0];
    assert_eq!(alarm["raisedAt"], format_time(hot_ms + 60_000));
    assert!(alarm["deviceId"] == "a" && alarm["state"] == "cleared" && hot["isComplete"] == true, "{hot}");
    let question = json!({ "rule": { "silentFor": "5m" }, "deviceId": "b" });
    let (_, silent) = world.post("/hub/alarm-rules/test", &question).await;
    assert_eq!(devices_in(&silent["alarms"]), ["b"]);
    assert_eq!(silent["alarms"][0]["raisedAt"], format_time(last_ms + 300_000));
    assert!(world.history().is_empty());
}

#[tokio::test(start_paused = true)]
async fn the_role_reader_cannot_guess_secrets_with_a_trial() {
    const URL: &str = "https://hub.example/updates/7/pump?sig=hunter2";
    let world = world_with(&["d"]).await;
    world.tag(
        "d",
        &json!({ "site": "a", "url": URL, "registryCredentials": { "a": { "password": "hunter2" } } }),
    );
    world.send("d", &json!({ "failed": URL }));
    pass(60).await;
    for (rule, totals) in [
        (json!({ "when": "$twin.tags.site = 'a'" }), [1, 1]),
        (json!({ "when": format!("$twin.tags.url = '{URL}'") }), [1, 0]),
        (json!({ "when": format!("$body.failed = '{URL}'") }), [1, 0]),
        (json!({ "when": "$twin.tags.REGISTRYCREDENTIALS.a.Password > 'h'" }), [1, 0]),
        (json!({ "target": "tags.registryCredentials.a.password > 'h'", "silentFor": 10 }), [1, 0]),
    ] {
        for (role, total) in [Role::Operator, Role::Reader].into_iter().zip(totals) {
            let (result, _) =
                call_as(&world, role, "POST", "/hub/alarm-rules/test", &json!({ "rule": rule })).await;
            assert_eq!(result["total"], total, "{rule}: {result}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_role_reader_gets_alarms_without_secrets() {
    let url = |signature: &str| format!("https://hub.example/updates/7/pump?sig={signature}");
    let world = world_with(&["d"]).await;
    let body = json!({ "deviceId": "d", "name": "download", "description": url("hunter2") });
    let (_, raised) = world.post("/hub/alarms", &body).await;
    let path = format!("/hub/alarms/{}", raised["id"].as_str().unwrap());
    for (role, signature) in [(Role::Operator, "hunter2"), (Role::Reader, "REDACTED")] {
        let (alarm, _) = call_as(&world, role, "GET", &path, &Value::Null).await;
        assert_eq!(alarm["description"], url(signature));
        let (list, _) = call_as(&world, role, "GET", "/hub/alarms", &Value::Null).await;
        assert_eq!(list["alarms"][0], alarm);
    }
}
