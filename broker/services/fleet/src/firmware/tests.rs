//! Tests of updates, rollouts and hawkBit's API through their HTTP routes, on the in-memory hub with a paused clock.

mod campaign;
mod ddi;
mod fallbacks;
mod kit;
mod lost_devices;
mod operations;
mod rollouts;
mod tokens;
mod updates;

use super::stored_forms::{FALLBACKS_MAX, RETRIES_MAX, Rollout, first_id, next_id, rank};

/// The stored form of a rollout, which includes that of an update.
const ROLLOUT: &str = r#"{"name":"r","number":7,"id":1500001,"plan":{"update":"t7 2.0","target":"tags.a = 1","rate":"10/min","within":"1h","healthy":"tags.b = 2","window":{"from":"22:00","to":"05:00","zone":"Europe/Berlin"},"stages":[{"percent":0.5,"wait":"manual"},{"percent":10,"wait":"1d"},{"percent":100}],"stop":{"failedPercent":2,"minDevices":20},"downloadOrigin":"https://cdn"},"update":{"name":"t7","version":"2.0","fileName":"t7.swu","size":3,"sha256":"a","sha1":"b","md5":"c","manifest":"d.e.f","createdMs":1},"origin":"https://cdn","secret":"00","createdMs":2,"era":3,"status":"stopped","failure":"why","revision":4,"stage":1,"isStageOffered":true,"waitedMs":5,"restartedMs":6}"#;

#[test]
fn stored_forms_are_pinned() {
    let rollout: Rollout = serde_json::from_str(ROLLOUT).unwrap();
    assert_eq!(serde_json::to_string(&rollout).unwrap(), ROLLOUT);
    let newer = ROLLOUT.replace(r#"cdn"},"#, r#"cdn","installed":"modelId = 'a'"},"#);
    assert_eq!(serde_json::to_string(&serde_json::from_str::<Rollout>(&newer).unwrap()).unwrap(), newer);
    assert_eq!([rank("r", "d1"), rank("r", "d2"), rank("s", "d1")], [5745, 6471, 8511]);
}

/// Clients keep IDs in 31 bits and skip an ID that they know. Zephyr can't cancel an ID such as 2000000.
#[test]
fn ids_rise_and_suit_all_hawkbit_clients() {
    let minutes_after_2026 = |minutes: u64| 1_767_225_600_000 + minutes * 60_000;
    assert_eq!(next_id(None, 0), 1_000_001);
    assert_eq!(next_id(None, minutes_after_2026(5)), 1_000_006);
    assert_eq!(next_id(Some(1_000_006), minutes_after_2026(5)), 1_000_007);
    assert_eq!(next_id(Some(1_999_999), 0), 2_000_001);
    assert_eq!(next_id(None, minutes_after_2026(8_999_999)), 10_000_001);
    assert!(i32::try_from(next_id(None, u64::MAX)).is_ok());
}

#[test]
fn each_retry_has_its_own_id_that_leads_back_to_the_rollout() {
    let mut rollout: Rollout = serde_json::from_str(ROLLOUT).unwrap();
    rollout.id = next_id(None, u64::MAX);
    assert_ne!(rollout.next_retry_id(0), rollout.next_retry_id(60_000));
    for _ in 0..RETRIES_MAX {
        let id = rollout.next_retry_id(7 * 60_000).unwrap();
        assert!(i32::try_from(id).is_ok() && !rollout.has_id(id), "{id}");
        assert_eq!(first_id(id), rollout.id);
        rollout.retry_ids.push(id);
    }
    assert_eq!(rollout.next_retry_id(0), None);
    for id in (1..=FALLBACKS_MAX).map(|fallbacks| rollout.offer_id(fallbacks)) {
        assert!(i32::try_from(id).is_ok() && rollout.has_id(id) && !rollout.retry_ids.contains(&id), "{id}");
        assert_eq!(first_id(id), rollout.id);
    }
}
