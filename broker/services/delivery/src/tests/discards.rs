//! The backlog and the dead letters that a change would discard.

use fleetline_routes::setting::ROUTING;
use fleetline_runtime::readers::SettingChange;

use super::*;

/// What a node that leads no partition says about this new value of `routing`.
async fn discarded_by(world: &World, after: &Value) -> Vec<String> {
    let before = world.hub.settings().json(&ROUTING);
    world.readers(2).discarded_by(SettingChange { name: ROUTING.name, before: &before, after }).await.0
}

#[tokio::test(start_paused = true)]
async fn only_the_deletion_of_an_endpoint_discards_its_backlog_and_dead_letters() {
    let (mut world, mock) = start(Limits::default(), 1);
    world.confirms = false;
    let deleted = json!({ "endpoints": { "renamed": {} } });
    send_all(&world.hub, "d", &["good"]);
    mock.expect(&["good"]).await;
    assert_eq!(discarded_by(&world, &deleted).await, [""; 0]);

    mock.fail_on("bad", Failure::refused("413"));
    send_all(&world.hub, "d", &["bad", "fine"]);
    until(async || world.status("out").await["deadLetters"] == 1).await;
    mock.expect(&["good", "fine"]).await;
    assert_eq!(world.request(2, "POST", "/hub/routing/endpoints/out/pause", Value::Null).await.0, 204);
    sleep(Duration::from_secs(10)).await;
    send_all(&world.hub, "d", &["1", "2", "3"]);
    let expected = "up to 3 waiting messages and 1 dead letter of the endpoint out";
    assert_eq!(discarded_by(&world, &deleted).await, [expected]);
    assert_eq!(discarded_by(&world, &json!({ "routes": [], "endpoints": { "out": {} } })).await, [""; 0]);

    for (target, body, amount) in [
        ("/hub/routing/endpoints/out/discard", Value::Null, "up to 3 waiting messages of"),
        ("/routing/endpoints/out/dead-letters/delete", json!({ "all": true }), "1 dead letter of"),
    ] {
        let (status, answer) = world.request(2, "POST", target, body).await;
        assert!(status == 409 && answer.to_string().contains(&format!("discard {amount}")), "{answer}");
    }
    assert_eq!(discarded_by(&world, &deleted).await, [expected]);
}

#[tokio::test(start_paused = true)]
async fn records_that_an_endpoint_has_passed_without_a_checkpoint_are_no_backlog() {
    let mock = Mock::new(Limits::default());
    let world = world_with(&mock, 2, 1);
    world.configure(routing(json!({ "condition": "kind = 'none'" })));
    sleep(Duration::from_secs(5)).await;
    send_all(&world.hub, "d", &["1", "2"]);
    assert_eq!(discarded_by(&world, &json!({})).await, [""; 0]);
}
