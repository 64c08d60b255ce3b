//! The option `dataRules` of a running endpoint.

use fleetline_hub::cluster::Cluster;
use fleetline_routes::setting::{DataRules, ROUTING};
use fleetline_types::Term;

use super::*;
use crate::call_limits::Outlet;
use crate::parked::Parking;
use crate::progress::Progress;
use crate::scheduler::dispatch::{Dispatch, Source};
use crate::testkit::output;

#[tokio::test(start_paused = true)]
async fn a_backlog_of_earlier_routes_keeps_the_data_rules_of_its_endpoint() {
    let mock = Mock::new(Limits::default());
    let opened = Arc::new(Mutex::new(Vec::new()));
    let opener = {
        let (mock, opened) = (mock.clone(), opened.clone());
        move |context: Context, _: &EndpointKind| -> Result<Sink, String> {
            opened.lock().push(context.data_rules);
            Ok(Sink::Batches(mock.clone()))
        }
    };
    let hub = memory_hub(1, 1);
    let world = World::with_opener(hub, 1, DeliveryOptions::default(), Arc::new(opener));
    let configure = |condition: &str, field: &str, value: Value| {
        let mut routing = routing(json!({ "condition": condition, "select": "$body.v, 1 AS n" }));
        routing["endpoints"]["out"][field] = value;
        world.configure(routing);
    };
    configure("", "dataRules", json!("lenient"));
    send(&world.hub, "pump", r#"{"v":1.10}"#);
    mock.expect(&[r#"{"v":1.1,"n":1}"#]).await;

    configure("", "paused", json!(true));
    sleep(Duration::from_secs(1)).await;
    send(&world.hub, "pump", "door open");
    sleep(Duration::from_secs(1)).await;
    configure("$body.v > 2", "paused", json!(false));
    mock.expect(&[r#"{"v":1.1,"n":1}"#, r#"{"n":1}"#]).await;
    assert_eq!(world.hub.settings().get(&ROUTING).data_rules("out"), DataRules::Lenient);
    assert!(opened.lock().iter().all(|rules| *rules == DataRules::Lenient));

    configure("$body.v > 2", "dataRules", json!("strict"));
    sleep(Duration::from_secs(1)).await;
    send(&world.hub, "pump", r#"{"v":3.10}"#);
    mock.expect(&[r#"{"v":1.1,"n":1}"#, r#"{"n":1}"#, r#"{"v":3.10,"n":1}"#]).await;
    assert_eq!(opened.lock().last(), Some(&DataRules::Strict));
}

#[tokio::test(start_paused = true)]
async fn parked_messages_of_a_lenient_endpoint_get_no_further_connections() {
    for (data_rules, calls) in [(DataRules::Strict, 1), (DataRules::Lenient, 0)] {
        let mock = Mock::new(Limits { in_flight: 1, ..Limits::default() });
        let node = memory_hub(1, 1).node(1);
        let progress = Progress::new("out", node.devices());
        let parking =
            Parking::new(node, progress.add_partition(PartitionId(0), Term(1)), 0, Default::default());
        let outlet = Outlet::new(mock.clone(), 0, progress).with_data_rules(data_rules);
        let (dispatch, message) = (Dispatch::new(&outlet, &parking, Source::Resent), output(0, "pump", "{}"));
        let deliver = || dispatch.send_one(&message);
        let only_call = outlet.admit().await;
        let _ = tokio::time::timeout(Duration::from_secs(60), deliver()).await;
        assert_eq!(mock.calls(), calls);
        drop(only_call);
        assert_eq!(deliver().await, Ok(()));
    }
}
