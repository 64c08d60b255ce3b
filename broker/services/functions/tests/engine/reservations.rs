//! Apps that want the same consumer group, where no check of the stored apps can tell who has it.

use fleetline_hub::cluster::Cluster;
use fleetline_hub::memory::Fate;
use serde_json::{Value as Json, json};
use tokio::sync::oneshot::Sender;

use super::fakes::{Rig, classic, handler, outputs};
use super::groups::{app, damage_first_version, got};
use super::races::{Deployment, deploy_slowly, http_app, rig};

fn private_groups(rig: &Rig, app: &str) -> Json {
    let setting = rig.views[0].setting(&format!("function-app/{app}"));
    serde_json::from_slice::<Json>(&setting.value).unwrap()["privateGroups"].clone()
}

fn reservations(rig: &Rig) -> usize {
    rig.world.documents("fn/g/").len()
}

/// The deployment of the app `slow` has checked that `alarms` is free. It freezes just before or after it reserves that name.
async fn freeze_at_reservation(rig: &Rig, has_reserved: bool) -> (Deployment, Sender<()>) {
    let asks = &rig.world.hub.asks;
    // The metadata and the archive are written first.
    asks.next(Fate::done());
    asks.next(Fate::done());
    let frozen = if has_reserved { asks.hold_answer(Fate::done()) } else { asks.hold(Fate::done()) };
    let deployment = deploy_slowly(rig, "slow", &app(&["s"], "alarms"));
    rig.world.until(|| !asks.is_scripted() && reservations(rig) == usize::from(has_reserved)).await;
    (deployment, frozen)
}

#[tokio::test(flavor = "multi_thread")]
async fn simultaneous_apps_with_one_group_name_share_no_checkpoint() {
    for (has_reserved, loser, private) in
        [(true, "fast", "$fn-fast/f/alarms"), (false, "slow", "$fn-slow/s/alarms")]
    {
        let rig = rig();
        rig.world.send("d", "1");
        let (deployment, frozen) = freeze_at_reservation(&rig, has_reserved).await;
        rig.deploy("fast", app(&["f"], "alarms")).await;
        rig.until_processed(if has_reserved { private } else { "alarms" }, 1).await;
        drop(frozen);
        deployment.await.unwrap().unwrap();
        assert_eq!(private_groups(&rig, loser), json!([private]));
        rig.world.send("d", "2");
        assert_eq!([got(&rig, "s", "2").await, got(&rig, "f", "2").await], [["1", "2"], ["1", "2"]]);
    }
}

/// The faster deployment of the same app ends the reservation, so another app gets the name.
#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_deployment_does_not_use_a_name_that_it_has_lost() {
    let rig = rig();
    let (deployment, frozen) = freeze_at_reservation(&rig, true).await;
    rig.deploy("slow", http_app()).await;
    rig.world.until(|| reservations(&rig) == 0).await;
    rig.deploy("fast", app(&["f"], "alarms")).await;
    drop(frozen);
    deployment.await.unwrap().unwrap();
    assert_eq!(private_groups(&rig, "fast"), Json::Null);
    assert_eq!(private_groups(&rig, "slow"), json!(["$fn-slow/s/alarms"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_app_keeps_its_name_after_a_crash_and_releases_it_when_it_is_deleted() {
    let rig = rig();
    let (deployment, _frozen) = freeze_at_reservation(&rig, true).await;
    deployment.abort();
    assert!(deployment.await.unwrap_err().is_cancelled());
    rig.deploy("slow", app(&["s"], "alarms")).await;
    assert_eq!((private_groups(&rig, "slow"), reservations(&rig)), (Json::Null, 1));
    rig.services[0].delete("slow").await.unwrap();
    assert_eq!(reservations(&rig), 0);
}

/// No node hosts the apps, so the group has no checkpoints. Release 0.3.0 reserved no names.
#[tokio::test(flavor = "multi_thread")]
async fn a_name_stays_with_a_version_that_a_rollback_can_activate() {
    for is_reserved in [false, true] {
        let mut rig = Rig::new(1, 1, handler(|_, _| outputs(&[])));
        rig.stop_hosting(1);
        if is_reserved {
            rig.deploy("one", app(&["a"], "alarms")).await;
        } else {
            rig.write_old("one", &app(&["a"], "alarms"), classic(), &[]).await;
        }
        rig.deploy("one", http_app()).await;
        assert_eq!(reservations(&rig), usize::from(is_reserved));
        rig.deploy("two", app(&["b"], "alarms")).await;
        assert_eq!(private_groups(&rig, "two"), json!(["$fn-two/b/alarms"]));
        for _ in 0..4 {
            rig.deploy("one", http_app()).await;
        }
        rig.world.until(|| reservations(&rig) == 0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_generated_name_stays_reserved_if_both_apps_have_damaged_metadata() {
    let rig = rig();
    rig.world.send("d", "1");
    for (name, function) in [("a-b", "c"), ("a-b", "d"), ("a", "e"), ("a", "f")] {
        rig.deploy(name, app(&[function], "")).await;
        rig.until_processed(&format!("$fn-{name}-{function}"), 1).await;
    }
    for name in ["a-b", "a"] {
        damage_first_version(&rig, name).await;
    }
    rig.deploy("a", app(&["b-c"], "")).await;
    assert_eq!(private_groups(&rig, "a"), json!(["$fn-a/b-c/$fn-a-b-c"]));
}
