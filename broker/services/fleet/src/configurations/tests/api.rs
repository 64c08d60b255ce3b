//! The REST API: errors, etags, limits and metrics.

use fleetline_hub::search::count_rows;
use fleetline_query::Statement;

use super::*;

/// The error code and the text in an error's body.
fn error(body: &Value) -> (u64, String) {
    let message: Value = serde_json::from_str(body["Message"].as_str().unwrap()).unwrap();
    (message["errorCode"].as_u64().unwrap(), message["message"].as_str().unwrap().to_owned())
}

#[tokio::test(start_paused = true)]
async fn invalid_configurations_are_explained_and_not_stored() {
    let world = World::new(1, 1);
    let with = |field: &str, value: Value| {
        let mut configuration = setting("*", 0, "x", json!(1));
        configuration[field] = value;
        configuration
    };
    let both = json!({ "deviceContent": { "properties.desired.x": 1 }, "moduleContent": { "properties.desired.x": 1 } });
    let rows = [
        ("Upper", with("priority", json!(0)), 400_004, "lower-case"),
        ("c", with("id", json!("other")), 400_004, "differs"),
        ("c", with("priority", json!(-1)), 400_004, "-1"),
        ("c", with("targetCondition", json!("tags.a = = 1")), 400_401, "line 1, column 10"),
        ("c", with("targetCondition", json!("connectionState = 'Connected'")), 400_401, "connectionState"),
        (
            "c",
            with("targetCondition", json!("from devices.modules where moduleId = 'm'")),
            400_401,
            "moduleContent",
        ),
        (
            "c",
            with("content", json!({ "moduleContent": { "properties.desired.x": 1 } })),
            400_401,
            "from devices.modules",
        ),
        ("c", with("content", json!({ "deviceContent": { "tags.x": 1 } })), 400_402, "properties.desired"),
        ("c", with("content", json!({ "deviceContent": {} })), 400_402, "deviceContent"),
        ("c", with("content", both), 400_402, "only one"),
        (
            "c",
            with("content", json!({ "moduleContent": { "$edgeAgent": {} } })),
            400_402,
            "to modulesContent",
        ),
        (
            "c",
            with("metrics", json!({ "queries": { "a": "", "b": "", "c": "", "d": "", "e": "", "f": "" } })),
            400_404,
            "at most 5",
        ),
        ("c", with("labels", json!({ "long": "x".repeat(66_000) })), 413_001, "at most"),
    ];
    for (id, configuration, code, text) in rows {
        let (_, body) = world.request(1, "PUT", &format!("/configurations/{id}"), configuration).await;
        let found = error(&body);
        assert!(found.0 == code && found.1.contains(text), "{found:?} instead of {code} {text}");
    }
    assert_eq!(world.request(1, "GET", "/configurations", Value::Null).await, (200, json!([])));

    let queries = json!({ "targetCondition": "tags.a =", "customMetricQueries": { "bad": "x", "good": "SELECT * FROM devices" } });
    let (_, errors) = world.request(1, "POST", "/configurations/testQueries", queries).await;
    assert!(errors["targetConditionError"].as_str().unwrap().starts_with("line 1"), "{errors}");
    assert_eq!(Vec::from_iter(errors["customMetricQueryErrors"].as_object().unwrap().keys()), ["bad"]);
}

#[tokio::test(start_paused = true)]
async fn an_update_needs_the_etag_and_keeps_the_content() {
    let world = World::new(2, 1);
    create(&world, "c", setting("*", 0, "x", json!(1))).await;
    let etag = get(&world, "c").await["etag"].as_str().unwrap().to_owned();
    let (_, conflict) = world.request(2, "PUT", "/configurations/c", setting("*", 7, "x", json!(1))).await;
    assert_eq!(error(&conflict).0, 409_401);
    let put = async |etag: &str, value: Value| {
        let (status, body) =
            if_match(&world, "PUT", "/configurations/c", etag, setting("*", 7, "x", value)).await;
        if status == 200 { 200 } else { error(&body).0 }
    };
    assert_eq!(put(&etag, json!(2)).await, 400_403);
    assert_eq!(put(&etag, json!(1.0)).await, 200);
    assert_eq!(put(&etag, json!(1)).await, 412_001);
    assert_eq!(get(&world, "c").await["priority"], 7);
    assert_eq!(if_match(&world, "DELETE", "/configurations/c", &etag, Value::Null).await.0, 412);
    delete(&world, "c").await;
    assert_eq!(put("*", json!(1)).await, 404_301);
}

#[tokio::test(start_paused = true)]
async fn a_deleted_configuration_can_be_created_again_at_once() {
    let world = World::new(1, 2);
    add(&world, "a", false, json!({}));
    create(&world, "c", setting("*", 0, "old", json!(1))).await;
    settle().await;
    delete(&world, "c").await;
    create(&world, "c", setting("*", 0, "new", json!(1))).await;
    settle().await;
    assert_eq!(desired(&world, "a"), json!({ "new": 1 }));
}

#[tokio::test(start_paused = true)]
async fn the_returned_queries_find_the_counted_twins_and_custom_metrics_are_cached() {
    let world = World::new(1, 2);
    for (id, site) in [("a", "b"), ("b", "b"), ("c", "c")] {
        add(&world, id, true, json!({ "site": site }));
    }
    let mut devices = setting("tags.site = 'b'", 0, "x", json!(1));
    devices["metrics"] =
        json!({ "queries": { "done": "SELECT deviceId FROM devices WHERE properties.reported.x = 1" } });
    let values = json!({ "properties.desired.x": 1 });
    let modules = json!({ "targetCondition": "from devices.modules where moduleId = '$edgeHub'", "content": { "moduleContent": values } });
    let edge = json!({ "targetCondition": "*", "content": { "modulesContent": { "$edgeAgent": { "properties.desired": { "x": 1 } } } } });
    for (id, configuration, expected) in
        [("it's-1.0", devices, 2), ("modules", modules, 3), ("edge", edge, 3)]
    {
        create(&world, id, configuration).await;
        settle().await;
        let system = &get(&world, id).await["systemMetrics"];
        for name in ["targetedCount", "appliedCount"] {
            let query = Statement::parse(system["queries"][name].as_str().unwrap()).unwrap();
            assert_eq!(count_rows(&*world.hub.node(1), &query).await.unwrap(), expected, "{name} of {id}");
            assert_eq!(system["results"][name], expected, "{name} of {id}");
        }
    }
    report(&world, "a", json!({ "x": 1 }));
    assert_eq!(get(&world, "it's-1.0").await["metrics"]["results"]["done"], 0);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(get(&world, "it's-1.0").await["metrics"]["results"]["done"], 1);
}

#[test]
fn the_manual_has_all_routes() {
    use fleetline_hub::http::rest::RestApi;
    let routes = crate::configurations::Configurations::ROUTES.iter().map(|endpoint| &endpoint.0);
    fleetline_hub::manual::check_routes("configurations", routes);
}

#[tokio::test(start_paused = true)]
async fn a_caller_who_may_only_look_gets_no_registry_passwords() {
    let world = World::new(1, 1);
    let registries = json!({ "acr": { "username": "puller", "password": "hunter2" } });
    create(&world, "c", setting("*", 0, "registryCredentials", registries)).await;
    for (actions, may_see) in [(vec![], true), (vec!["configurations/read".to_owned()], false)] {
        world.hub.set(|settings| settings.policies.get_mut("service").unwrap().actions = actions);
        for path in ["/configurations", "/configurations/c"] {
            let text = world
                .send(1, "GET", path, &world.authorization("service"), Value::Null)
                .await
                .body
                .to_string();
            assert!(text.contains("puller") && text.contains("hunter2") == may_see, "{text}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_invalid_metric_is_stored_and_has_no_result() {
    let world = World::new(1, 1);
    add(&world, "a", false, json!({}));
    let queries = json!({ "bad": "SELECT", "good": "SELECT deviceId FROM devices" });
    let mut configuration = setting("*", 0, "x", json!(1));
    configuration["metrics"] = json!({ "queries": queries });
    create(&world, "c", configuration).await;
    assert_eq!(get(&world, "c").await["metrics"], json!({ "queries": queries, "results": { "good": 1 } }));
}
