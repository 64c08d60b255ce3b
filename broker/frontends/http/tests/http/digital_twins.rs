//! Digital twins.

use bytes::Bytes;
use fleetline_hub::devices::hub::MethodAnswer;
use futures::future::join_all;
use serde_json::json;

use crate::integration::world::World;

fn add(path: &str, value: usize) -> String {
    json!([{"op": "add", "path": path, "value": value}]).to_string()
}

#[tokio::test]
async fn an_update_changes_desired_properties_if_the_etag_matches() {
    let world = World::new();
    assert_eq!(world.owner("GET", "/digitaltwins/d", &[], "").await.error(), "DeviceNotFound");
    world.add_device("d").await;
    let first = world.owner("GET", "/digitaltwins/d", &[], "").await;
    assert_eq!(first.json(), json!({"$dtId": "d", "$metadata": {"$model": ""}}));
    let if_match = format!("If-Match: {}", first.header("etag").unwrap());

    let updated = world.owner("PATCH", "/digitaltwins/d", &[&if_match], &add("/heater/target", 21)).await;
    assert_eq!(updated.status, 202);
    assert!(updated.header("location").unwrap().ends_with("/digitaltwins/d"));
    let stale = world.owner("PATCH", "/digitaltwins/d", &[&if_match], &add("/heater/target", 22)).await;
    assert_eq!(stale.error(), "PreconditionFailed");

    let second = world.owner("GET", "/digitaltwins/d", &[], "").await;
    assert_eq!(second.header("etag"), updated.header("etag"));
    assert_eq!(
        second.json()["heater"]["$metadata"]["target"],
        json!({"desiredValue": 21, "desiredVersion": 2})
    );
    let twin = world.owner("GET", "/twins/d", &[], "").await.json();
    assert_eq!(twin["properties"]["desired"]["heater"], json!({"__t": "c", "target": 21}));
}

#[tokio::test]
async fn concurrent_updates_without_an_etag_all_succeed() {
    let world = World::new();
    world.add_device("d").await;
    let bodies: Vec<String> = (0..8).map(|number| add(&format!("/p{number}"), number)).collect();
    let replies =
        join_all(bodies.iter().map(|body| world.owner("PATCH", "/digitaltwins/d", &[], body))).await;
    assert!(replies.iter().all(|reply| reply.status == 202), "{replies:?}");
    let twin = world.owner("GET", "/digitaltwins/d", &[], "").await.json();
    for number in 0..8 {
        assert_eq!(twin["$metadata"][format!("p{number}")]["desiredValue"], number);
    }
}

#[tokio::test]
async fn a_command_is_a_direct_method() {
    let world = World::new();
    world.add_device("d").await;
    let root = "/digitaltwins/d/commands/reboot";
    assert_eq!(world.owner("POST", root, &[], "").await.error(), "DeviceNotOnline");
    world.connect_device("d").await;
    let of_component = "/digitaltwins/d/components/heater/commands/getReport?responseTimeoutInSeconds=5";
    for (target, body, name, payload, timeout_ms) in
        [(root, "", "reboot", "null", 29_700), (of_component, "1.50", "heater*getReport", "1.50", 4_700)]
    {
        let answer = MethodAnswer { outcome: MethodAnswer::DONE, status: 501, payload: Bytes::from("[1.0]") };
        world.hub.method_answers.lock().push_back(Ok(answer));
        let reply = world.owner("POST", target, &[], body).await;
        assert_eq!((reply.status, reply.header("x-ms-command-statuscode")), (200, Some("501")));
        assert_eq!(reply.body, b"[1.0]");
        let call = world.hub.method_calls.lock().last().unwrap().clone();
        assert_eq!(
            (call.name.as_str(), &call.payload[..], call.timeout_ms),
            (name, payload.as_bytes(), timeout_ms)
        );
    }
    assert_eq!(world.owner("POST", root, &[], "{").await.error(), "IotHubFormatError");
    let late = format!("{root}?connectTimeoutInSeconds=soon");
    assert_eq!(world.owner("POST", &late, &[], "").await.error(), "ArgumentInvalid");
}
