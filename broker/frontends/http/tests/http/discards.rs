//! REST requests and hub files that would discard records.

use fleetline_devices::EventRow;
use fleetline_settings::definitions::policies::POLICIES;
use fleetline_settings::definitions::retention::RETENTION;
use serde_json::{Value, json};

use crate::integration::hub_file::world;

const CONFIRM: &str = "fleetline-confirm: discard";

fn file(sections: &Value) -> Value {
    json!({ "sections": sections, "prune": true })
}

#[tokio::test]
async fn a_change_that_discards_records_is_refused_until_it_is_confirmed() {
    let hour = json!({ "retentionMs": "1h" });
    let policies = json!({ "reader": { "rights": ["registryRead"] } });
    for (method, target, body) in [
        ("DELETE", "/hub/streams/orders", Value::Null),
        ("PATCH", "/hub/streams/orders", hour.clone()),
        ("PUT", "/hub/streams/orders", hour.clone()),
        ("PUT", "/hub/settings/retention", hour.clone()),
        ("POST", "/hub/apply", file(&json!({ "policies": policies }))),
        ("POST", "/hub/apply", file(&json!({ "streams": { "orders": hour } }))),
        ("POST", "/hub/apply", file(&json!({ "streams": { "orders": {} }, "retention": hour }))),
    ] {
        for has_records in [false, true] {
            let world = world();
            let first = file(&json!({ "streams": { "orders": { "partitions": 1 } } })).to_string();
            assert_eq!(world.owner("POST", "/hub/apply", &[], &first).await.status, 200);
            let body = if body.is_null() { String::new() } else { body.to_string() };
            let mut headers = vec!["If-Match: *"];
            let versions = || {
                let settings = world.hub.settings();
                ([settings.version(&POLICIES), settings.version(&RETENTION)], settings.streams().clone())
            };
            let before = versions();
            if has_records {
                let partition = before.1.get("orders").unwrap().partition(0).unwrap();
                world.hub.store_records(partition, &[EventRow::default(), EventRow::default()]);
                world.hub.advance(2 * 3_600_000);
                let refused = world.owner(method, target, &headers, &body).await;
                assert_eq!(
                    (refused.status, refused.header("fleetline-error-cause")),
                    (409, Some("would-discard"))
                );
                assert!(refused.json().to_string().contains("would discard 2 records of the"), "{refused:?}");
                assert!(versions() == before, "{method} {target} {body}");
                if target == "/hub/apply" {
                    let plan = world.owner("POST", "/hub/plan", &[], &body).await.json();
                    assert!(plan["discards"][0].as_str().unwrap().starts_with("2 records of the"), "{plan}");
                }
                headers.push(CONFIRM);
            }
            let reply = world.owner(method, target, &headers, &body).await;
            assert!([200, 204].contains(&reply.status), "{method} {target} {body}: {reply:?}");
        }
    }
}
