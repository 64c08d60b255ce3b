//! Routes that are created after a partition has reached its limit of documents.

use fleetline_devices::PutDocument;
use fleetline_hub::cluster::Cluster;

use super::*;

async fn make_full(hub: &Arc<MemoryHub>, partition: PartitionId) {
    hub.exhaust_documents(partition);
    let put =
        PutDocument { name: "other".to_owned(), condition: Condition::upsert(), ..PutDocument::default() };
    let error = hub.node(1).devices().change(partition, Op::PutDocument(put)).await.unwrap_err();
    assert!(error.to_string().contains("at most 0 documents"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_new_route_delivers_and_stores_its_checkpoint_and_dead_letters() {
    let mock = Mock::new(Limits::default());
    let world = world_with(&mock, 2, 1);
    make_full(&world.hub, PartitionId(0)).await;
    world.configure(routing(json!({})));
    mock.fail_on("bad", Failure::refused("400"));
    send_all(&world.hub, "d", &["1", "bad", "2"]);
    mock.expect(&["1", "2"]).await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!(parked(&world).await.len(), 1);

    // Without a checkpoint, the next leader would repeat the first messages.
    world.fail_over(1, 2);
    send(&world.hub, "d", "3");
    mock.expect(&["1", "2", "3"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_route_stores_its_position_in_a_full_stream() {
    let world = World::new(1, 1);
    let target = world.hub.create_stream("copies", 1).partition(0).unwrap();
    make_full(&world.hub, PartitionId(0)).await;
    make_full(&world.hub, target).await;
    let mut setting = routing(json!({}));
    setting["endpoints"]["out"] = json!({ "kind": "stream", "stream": "copies" });
    world.configure(setting);
    send(&world.hub, "d", "1");
    until(async || world.hub.records_in(target).len() == 1).await;
    assert_eq!(world.hub.devices(target).documents("route/from/", "", 10).unwrap().len(), 1);
}
