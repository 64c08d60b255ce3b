//! Concurrent writes during a move without a handover, which copies the twin and then deletes the device.

use std::time::Duration;

use fleetline_hub::memory::Fate;
use fleetline_iothub::model::{format_etag, twin_etag};
use tokio::time::timeout;

use super::allocation::{HERE, Steps, TwoHubs, WEST};
use super::*;
use crate::allocation::registry::OwnRegistry;

/// The device is in `from`, and its enrollment names `to`.
async fn about_to_move(steps: Steps, from: &str, to: &str) -> TwoHubs {
    let hubs = TwoHubs::new(steps);
    hubs.enroll(from, json!({})).await;
    hubs.assigned().await;
    hubs.enroll(to, json!({})).await;
    hubs
}

/// A write overtakes each change that the move sends to the old hub, up to the deletion.
#[tokio::test(start_paused = true)]
async fn a_write_just_before_the_deletion_moves_with_the_device() {
    for (steps, from, to) in [(Steps::None, HERE, WEST), (Steps::OnlyDelete, WEST, HERE)] {
        for earlier in 0.. {
            let case = format!("from {from}, after {earlier} changes");
            let hubs = about_to_move(steps, from, to).await;
            let changes = &hubs.world(from).hub.asks;
            (0..earlier).for_each(|_| changes.next(Fate::done()));
            let thaw = changes.hold(Fate::done());
            let mut moving = Box::pin(hubs.register());
            drop(timeout(Duration::from_millis(1), &mut moving).await);
            if hubs.world(from).identity("pump").is_none() {
                assert!(earlier > 0, "{case}");
                break;
            }
            hubs.set_tag(from, 1);
            thaw.send(()).unwrap();
            if let Err(error) = moving.await {
                assert!(error.is_transient() && hubs.enabled_in() == [from], "{case}: {error}");
                hubs.assigned().await;
            }
            assert_eq!((hubs.enabled_in(), hubs.tag(to)), (vec![to], json!(1)), "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_attempt_does_not_overwrite_a_newer_copy() {
    let hubs = about_to_move(Steps::None, HERE, WEST).await;
    // The first attempt leaves an outdated copy, and the second attempt's replacement is delayed.
    *hubs.link.concurrent_write.lock() = Some(OwnRegistry(hubs.here.hub.node(1)));
    hubs.register().await.unwrap_err();
    let thaw = hubs.west.hub.asks.hold(Fate::done());
    let mut slow = Box::pin(hubs.register());
    assert!(timeout(Duration::from_millis(1), &mut slow).await.is_err());

    hubs.set_tag(HERE, 8);
    hubs.here.first.register(&hubs.here.device("pump", KEY), RegistrationRequest::default()).await.unwrap();
    thaw.send(()).unwrap();
    assert!(slow.await.unwrap_err().is_transient());
    assert_eq!((hubs.enabled_in(), hubs.tag(WEST)), (vec![WEST], json!(8)));
}

#[tokio::test]
async fn a_device_can_leave_a_hub_without_the_delete_step() {
    let hubs = about_to_move(Steps::None, WEST, HERE).await;
    hubs.set_tag(WEST, 1);
    hubs.assigned().await;
    assert_eq!((hubs.enabled_in(), hubs.tag(HERE)), (vec![HERE], json!(1)));
}

#[tokio::test]
async fn the_delete_step_needs_both_etags() {
    let route = "POST /hub/provisioning/moves/pump";
    let step = |etag, version| json!({ "step": "delete", "etag": format_etag(etag), "twinEtag": twin_etag(version) });
    let world = about_to_move(Steps::All, HERE, HERE).await.here;
    let before = world.identity("pump").unwrap();
    let (etag, version) = (before.device.etag, before.twin.version);
    for invalid in [json!({ "step": "delete" }), step(etag, 0)] {
        assert_eq!(world.call(route, "", &invalid).await.status, 400, "{invalid}");
    }
    for other in [step(etag + 1000, version), step(etag, version + 1)] {
        assert!(world.ok(route, &other).await["refusal"].is_string(), "{other}");
    }
    assert_eq!(world.identity("pump"), Some(before));
    assert!(world.ok(route, &step(etag, version)).await["refusal"].is_null());
    assert!(world.identity("pump").is_none());
}
