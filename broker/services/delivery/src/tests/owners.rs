//! The API and the cleanup know the owners that other services run.

use fleetline_hub::cluster::Cluster;
use fleetline_types::Term;

use super::*;
use crate::parked::{PARKED, Parking};
use crate::progress::Progress;
use crate::testkit::output;

#[tokio::test(start_paused = true)]
async fn the_dead_letters_of_another_owner_are_listed_and_are_deleted_with_it() {
    let world = world_with(&Mock::new(Limits::default()), 1, 1);
    let devices = world.hub.node(1).devices();
    world.hub.put("mqtt-bridges", json!({ "cloud": { "address": "mqtt://broker.example" } }).to_string());
    for owner in ["bridge:cloud", "later:kind"] {
        let progress = Progress::new(owner, devices.clone()).add_partition(PartitionId(0), Term(1));
        let parking = Parking::new(world.hub.node(1), progress, 0, Default::default());
        assert!(parking.park(&output(0, "d", "{}"), "too large").await.unwrap());
    }
    // An endpoint of the same name is another owner.
    world.configure(
        json!({ "endpoints": { "cloud": { "kind": "webhook", "url": "https://mock.example/" } } }),
    );
    sleep(Duration::from_secs(1)).await;

    let path = "/routing/endpoints/bridge:cloud";
    let (_, page) = world.request(1, "GET", &format!("{path}/dead-letters"), Value::Null).await;
    assert_eq!(page["items"][0]["reason"], "too large", "{page}");
    assert_eq!(world.status("bridge:cloud").await["kind"], "bridge");
    assert_eq!(world.request(1, "POST", &format!("{path}/resume"), Value::Null).await.0, 204);
    assert_eq!(world.request(1, "POST", &format!("/hub{path}/pause"), Value::Null).await.0, 400);

    world.hub.put("mqtt-bridges", "{}".to_owned());
    sleep(Duration::from_secs(1)).await;
    assert_eq!(world.request(1, "GET", path, Value::Null).await.0, 404);
    let left = PARKED.scan(&*devices, PartitionId(0), "").all().await.unwrap();
    assert!(matches!(&left[..], [only] if only.key.starts_with("later:kind/")));
}
