//! Tokens that are imported from a hawkBit server.

use fleetline_devices::search::twin_json;
use fleetline_devices::{Condition, DeleteDevice, DeviceKey, Op};
use prost::Message;
use serde_json::{Value, json};

use super::kit::{Answer, Cluster};

const TOKEN: &str = "bH7XXAprK1ChnLfKSdtlsp7NOlPnZAYY";

async fn import(cluster: &Cluster, tokens: Value) -> Answer {
    cluster.send("POST /hub/update-tokens", &[], json!({ "tokens": tokens }).to_string()).await
}

async fn poll(cluster: &Cluster, device: &str, kind: &str) -> u16 {
    let (line, authorization) = (format!("GET /t/controller/v1/{device}"), format!("{kind} {TOKEN}"));
    cluster.connect().await.send(&line, &[("authorization", &authorization)], "").await.status
}

#[tokio::test(start_paused = true)]
async fn an_imported_token_opens_only_its_device_until_it_is_revoked() {
    let cluster = Cluster::new(1);
    cluster.devices(2);
    let answer = import(&cluster, json!({ "d0": TOKEN, "missing": TOKEN })).await;
    assert_eq!(answer.json(), json!({ "imported": 1, "unknownDevices": ["missing"] }));
    for kind in ["TargetToken", "GatewayToken"] {
        assert_eq!([poll(&cluster, "d0", kind).await, poll(&cluster, "d1", kind).await], [200, 401]);
    }
    let view = cluster.hub.view(&DeviceKey::device("d0"));
    assert_eq!(twin_json(&view).unwrap()["hasImportedToken"], true);
    assert!(!String::from_utf8_lossy(&view.device.encode_to_vec()).contains(TOKEN));

    let cluster = cluster.restore();
    cluster.change_identity("d0", |spec| spec.disabled = true);
    assert_eq!(poll(&cluster, "d0", "TargetToken").await, 401);
    cluster.change_identity("d0", |spec| spec.disabled = false);
    assert_eq!(poll(&cluster, "d0", "TargetToken").await, 200);
    cluster.call("DELETE /hub/update-tokens/d0").await;
    assert_eq!(poll(&cluster, "d0", "TargetToken").await, 401);
}

#[tokio::test(start_paused = true)]
async fn a_device_that_is_created_again_has_no_token() {
    let cluster = Cluster::new(1);
    cluster.devices(1);
    assert_eq!(import(&cluster, json!({ "d0": TOKEN })).await.json()["imported"], 1);
    let key = DeviceKey::device("d0");
    cluster
        .hub
        .apply_to(&key, Op::DeleteDevice(DeleteDevice { key: key.clone(), condition: Condition::any() }));
    cluster.devices(1);
    assert_eq!(poll(&cluster, "d0", "TargetToken").await, 401);
}

#[tokio::test(start_paused = true)]
async fn a_bad_import_changes_nothing() {
    let cluster = Cluster::new(1);
    cluster.devices(2);
    for bad in [json!("short"), json!("two long words"), json!(12_345_678), json!("x".repeat(129))] {
        import(&cluster, json!({ "d0": TOKEN, "d1": bad }))
            .await
            .assert_refused(400, "device d1: a token has");
    }
    import(&cluster, json!([TOKEN])).await.assert_refused(400, "must be an object");
    assert_eq!(poll(&cluster, "d0", "TargetToken").await, 401);
}
