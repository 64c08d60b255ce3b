//! The REST API: errors, paging, and tests of routes.

use fleetline_devices::PatchTwin;
use fleetline_hub::http::rest::{Endpoint, RestApi};
use fleetline_hub::manual::check_routes;

use super::*;
use crate::Delivery;
use crate::api::ResourceManager;

#[test]
fn the_manual_has_all_routes() {
    let own = Delivery::ROUTES.iter().map(|Endpoint(route, _)| route);
    check_routes("delivery", own.chain(ResourceManager::ROUTES.iter().map(|Endpoint(route, _)| route)));
}

#[tokio::test(start_paused = true)]
async fn invalid_requests_change_nothing() {
    let (world, _) = start(Limits::default(), 1);
    let before = world.hub.settings().json(&fleetline_routes::setting::ROUTING);
    for (action, body, part) in [
        ("replay", Value::Null, "either sinceMs or startTime"),
        (
            "replay",
            json!({ "sinceMs": 1, "startTime": "2020-01-01T00:00:00Z" }),
            "either sinceMs or startTime",
        ),
        ("replay", json!({ "startTime": "yesterday" }), "startTime: `yesterday` is not a time"),
        ("replay", json!({ "startTime": "2999-01-01T00:00:00Z" }), "future"),
        ("replay", json!({ "since": "1h" }), "unknown field"),
        ("dead-letters/delete", Value::Null, "either a list"),
        ("dead-letters/delete", json!({ "all": true, "ids": ["0-0-0"] }), "either a list"),
        ("dead-letters/resend", json!({ "ids": ["7"] }), "not the ID of a dead letter"),
    ] {
        let (status, error) = post(&world, action, body).await;
        assert!(status == 400 && error.to_string().contains(part), "{action}: {error}");
    }
    assert_eq!(world.request(1, "GET", "/routing/endpoints/other", Value::Null).await.0, 404);
    assert_eq!(world.hub.settings().json(&fleetline_routes::setting::ROUTING), before);
}

#[tokio::test(start_paused = true)]
async fn dead_letters_are_listed_in_pages_across_partitions() {
    let (world, mock) = start(Limits::default(), 3);
    mock.fail_on("", Failure::refused("400"));
    (0..12).for_each(|number| send(&world.hub, &format!("d{number}"), "{}"));
    until(async || parked(&world).await.len() == 12).await;
    let mut listed = Vec::new();
    let mut query = "top=5".to_owned();
    for expected in [5, 5, 2] {
        let target = format!("/routing/endpoints/out/dead-letters?{query}");
        let (_, page) = world.request(2, "GET", &target, Value::Null).await;
        let items = page["items"].as_array().unwrap();
        assert_eq!((items.len(), page["next"].is_null()), (expected, expected == 2), "{page}");
        listed.extend(items.iter().cloned());
        query = format!("top=5&from={}", page["next"].as_str().unwrap_or_default());
    }
    assert_eq!(listed, parked(&world).await);
}

#[tokio::test(start_paused = true)]
async fn dead_letters_show_values_of_twins_only_with_the_action() {
    let enrichment = |value| json!([{ "key": "wifi", "value": value, "endpointNames": ["out"] }]);
    for (route, enrichments, is_withheld) in [
        (json!({ "select": "$twin.tags.wifi AS wifi" }), json!([]), true),
        (json!({ "each": "$twin.tags.all", "select": "$item AS wifi" }), json!([]), true),
        (json!({}), enrichment("$twin.tags.wifi"), true),
        (json!({}), enrichment("hunter2"), false),
        (json!({ "condition": "$twin.tags.wifi != ''", "select": "'hunter2' AS wifi" }), json!([]), false),
    ] {
        let mock = Mock::new(Limits::default());
        mock.fail_on("", Failure::refused("it quotes the message"));
        let world = world_with(&mock, 1, 1);
        world.hub.set(|settings| {
            let mut policy = settings.policies["service"].clone();
            policy.actions = vec!["!twins/read".to_owned()];
            settings.policies.insert("viewer".to_owned(), policy);
        });
        create_device(&world.hub, "d", &json!({ "wifi": "hunter2", "all": ["hunter2"] }));
        let mut setting = routing(route);
        setting["enrichments"] = enrichments;
        world.configure(setting.clone());
        send(&world.hub, "d", r#"{"t":20}"#);
        until(async || parked(&world).await.len() == 1).await;
        for target in ["/routing/status", "/routing/endpoints/out", "/routingEndpointsHealth"] {
            for (policy, shows_error) in
                [("service", true), ("viewer", !setting.to_string().contains("$twin"))]
            {
                let (_, status) = world.request_as(policy, 1, "GET", target, Value::Null).await;
                assert_eq!(
                    status.to_string().contains("it quotes"),
                    shows_error,
                    "{policy} {setting}: {status}"
                );
            }
        }
        // The dead letter keeps its values when the route stops reading the twin.
        world.configure(routing(json!({})));
        for (policy, shows_value) in [("service", true), ("viewer", !is_withheld)] {
            let target = "/routing/endpoints/out/dead-letters";
            let (_, page) = world.request_as(policy, 1, "GET", target, Value::Null).await;
            assert_eq!(page["items"][0]["key"], "d", "{page}");
            assert_eq!(page.to_string().contains("hunter2"), shows_value, "{policy} {setting}: {page}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_messages_of_topics_need_the_action_to_listen() {
    let mock = Mock::new(Limits::default());
    mock.fail_on("", Failure::refused("it quotes hunter2"));
    let world = world_with(&mock, 1, 1);
    world.hub.set(|settings| {
        let mut policy = settings.policies["service"].clone();
        policy.actions = ["routes/read", "events/read", "twins/read"].map(String::from).into();
        settings.policies.insert("viewer".to_owned(), policy);
    });
    world.configure(routing(json!({ "source": "Topics", "filter": "#" })));
    let message = Outgoing { topic: "staff/hunter2", payload: b"hunter2", ..Outgoing::default() };
    let now = TimestampMs(world.cluster(1).devices().now_ms());
    world.hub.store(PartitionId::of_topics(0), message.batch(now).unwrap()).unwrap();
    until(async || parked(&world).await.len() == 1).await;
    for (method, target, status_of_viewer) in [
        ("GET", "/routing/status", 200),
        ("GET", "/routing/endpoints/out/dead-letters", 200),
        ("POST", "/routing/test", 401),
    ] {
        let (_, shown) = world.request_as("service", 1, method, target, json!({})).await;
        assert!(shown.to_string().contains("hunter2"), "{target}: {shown}");
        let (status, shown) = world.request_as("viewer", 1, method, target, json!({})).await;
        let text = shown.to_string();
        assert!(
            status == status_of_viewer && text.contains("mqtt/listen") && !text.contains("hunter2"),
            "{target}: {text}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn routes_are_tested_on_stored_messages() {
    let mock = Mock::new(Limits::default());
    let world = world_with(&mock, 1, 1);
    send(&world.hub, "d", r#"{"t":99}"#);
    world.hub.advance(2 * 60 * 60 * 1000);
    send_all(&world.hub, "d", &[r#"{"t":20}"#, r#"{"t":90}"#, r#"{"t":91}"#]);
    let setting = routing(json!({ "condition": "$body.t > 80", "select": "$body.t AS celsius" }));

    let (_, result) =
        world.request(1, "POST", "/routing/test", json!({ "routing": setting, "samples": 1 })).await;
    assert_eq!((&result["records"], &result["isComplete"]), (&json!(3), &json!(true)), "{result}");
    assert_eq!(result["routes"], json!([{ "name": "r", "matched": 2, "errors": 0 }]));
    let endpoint = &result["endpoints"][0];
    assert_eq!((&endpoint["outputs"], endpoint["samples"].as_array().unwrap().len()), (&json!(2), 1));
    assert_eq!(endpoint["samples"][0]["message"]["body"], json!({ "celsius": 90 }));

    let (_, result) =
        world.request(1, "POST", "/routing/test", json!({ "routing": setting, "maxRecords": 2 })).await;
    assert_eq!((&result["records"], &result["isComplete"]), (&json!(2), &json!(false)), "{result}");
    let wrong = json!({ "routing": routing(json!({ "condition": "$body.t >" })) });
    let (status, error) = world.request(1, "POST", "/routing/test", wrong).await;
    assert!(status == 400 && error.to_string().contains("column"), "{error}");
    let wrong = json!({ "routing": routing(json!({ "source": "Stream", "stream": "absent" })) });
    let (status, error) = world.request(1, "POST", "/routing/test", wrong).await;
    assert!(status == 400 && error.to_string().contains("there is no stream"), "{error}");
    assert!(mock.received().is_empty() && world.groups(0).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_test_of_routes_cannot_guess_hidden_secrets() {
    const URL: &str = "https://hub.example/updates/7/pump?sig=hunter2";
    let world = world_with(&Mock::new(Limits::default()), 1, 1);
    world.hub.set(|settings| {
        let mut policy = settings.policies["service"].clone();
        policy.actions = ["routes/read", "events/read", "twins/read"].map(String::from).into();
        settings.policies.insert("viewer".to_owned(), policy);
    });
    create_device(&world.hub, "d", &json!({ "url": URL, "n": 1 }));
    let (key, tags) = (DeviceKey::device("d"), json!({ "url": URL, "n": 2 }).to_string().into());
    let patch = PatchTwin { key: key.clone(), tags, condition: Condition::any(), ..PatchTwin::default() };
    world.hub.apply_to(&key, Op::PatchTwin(patch));
    send(&world.hub, "d", "{}");
    for (root, mut route) in [
        ("$twin", json!({})),
        ("$twin", json!({ "source": "DeviceLifecycleEvents" })),
        ("$body", json!({ "source": "TwinChangeEvents" })),
        (
            "$body",
            json!({ "source": "TwinChangeEvents", "window": "1m", "select": "SUM($body.tags.n) AS n" }),
        ),
    ] {
        let hidden = URL.replace("hunter2", "REDACTED");
        for (policy, guess, outputs) in
            [("service", URL, 1), ("viewer", URL, 0), ("viewer", hidden.as_str(), 1)]
        {
            route["condition"] = json!(format!("{root}.tags.url = '{guess}'"));
            let question = json!({ "routing": routing(route.clone()) });
            let (_, result) = world.request_as(policy, 1, "POST", "/routing/test", question).await;
            assert_eq!(result["endpoints"][0]["outputs"], outputs, "{policy} {route}: {result}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_paths_of_azure_resource_manager() {
    let (world, mock) = start(Limits::default(), 1);
    send(&world.hub, "d", "1");
    mock.expect(&["1"]).await;
    for prefix in ["", "/subscriptions/s/resourcegroups/g/providers/Microsoft.Devices/IotHubs/hub"] {
        let (_, health) =
            world.request(2, "GET", &format!("{prefix}/routingEndpointsHealth"), Value::Null).await;
        let endpoint = &health["value"][0];
        assert_eq!((&endpoint["endpointId"], &endpoint["healthStatus"]), (&json!("out"), &json!("healthy")));
        assert!(
            endpoint["lastSendAttemptTime"].as_str().unwrap().starts_with("Tue, 24 Nov 2026"),
            "{health}"
        );
        let question = json!({ "routingSource": "DeviceMessages", "message": { "body": "{}" } });
        let (_, tested) =
            world.request(2, "POST", &format!("{prefix}/routing/routes/%24testall"), question).await;
        assert_eq!(tested["routes"][0]["properties"]["name"], "r", "{tested}");
    }
}
