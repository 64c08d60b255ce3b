//! Devices of an enrollment group register again and again over HTTPS, from two clients at once. An operator disables some.
//!
//! Checked:
//! 1. Each acknowledged registration has an identity, and a registration ID never gets a second identity.
//! 2. A disabled identity stays disabled, and is not told that it is assigned.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fleetline_devices::{Condition, DeviceKey, DeviceRow, DeviceSpec, Op, PutDevice};
use fleetline_dps::keys::{GroupKey, registration_token};
use fleetline_dps::names::Address;
use fleetline_iothub::sas::SasKey;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::cluster::{Cluster, KEY};

const SCOPE: &str = "0ne00000A1B";
const DEVICES: u64 = 6;

/// The clients' knowledge.
#[derive(Default)]
struct Known {
    /// The generation of each identity when its registration was first acknowledged.
    generations: BTreeMap<String, String>,
    disabled: BTreeSet<String>,
    acknowledged: u64,
}

/// Creates the enrollment group.
pub(super) async fn enroll(cluster: &Cluster) -> Result<(), String> {
    cluster.hub.put("provisioning", json!({ "scopes": [SCOPE] }).to_string());
    let group = json!({ "attestation": { "type": "symmetricKey", "symmetricKey": { "primaryKey": KEY } } });
    cluster.request_until("PUT /enrollmentGroups/plant", &group, &[200]).await.map(drop)
}

/// Returns the number of acknowledged registrations.
pub(super) async fn run(cluster: &Cluster) -> Result<u64, String> {
    let known = RefCell::default();
    tokio::try_join!(client(cluster, &known, 86), client(cluster, &known, 87))?;
    let known: Known = known.into_inner();
    for id in known.generations.keys() {
        check_identity(cluster, &known, id)?;
    }
    Ok(known.acknowledged)
}

async fn client(cluster: &Cluster, known: &RefCell<Known>, name: u64) -> Result<(), String> {
    let mut rng = cluster.rng(name);
    while !cluster.is_calm.get() {
        sleep(Duration::from_millis(rng.below(400))).await;
        let id = format!("enrolled{}", rng.below(DEVICES));
        let was_disabled = known.borrow().disabled.contains(&id);
        let Some((202, operation)) = register(cluster, &id).await else { continue };
        if operation["status"] != "assigned" {
            continue;
        }
        if was_disabled || operation["registrationState"]["deviceId"] != id {
            return Err(format!("{id} (disabled: {was_disabled}) is answered with {operation}"));
        }
        let mut known = known.borrow_mut();
        let row = check_identity(cluster, &known, &id)?;
        known.generations.insert(id.clone(), row.generation);
        known.acknowledged += 1;
        if rng.below(8) == 0 && known.disabled.len() < DEVICES as usize / 2 {
            let spec = DeviceSpec { disabled: true, ..row.spec };
            let put =
                PutDevice { key: row.key.clone(), spec, condition: Condition::any(), ..PutDevice::default() };
            cluster.hub.apply_to(&row.key, Op::PutDevice(put));
            known.disabled.insert(id);
        }
    }
    Ok(())
}

async fn register(cluster: &Cluster, id: &str) -> Option<(u16, Value)> {
    let key = SasKey::from_base64(&GroupKey::from_base64(KEY).ok()?.derive(id)).ok()?;
    let address = Address { scope: SCOPE.to_owned(), registration_id: id.to_owned() };
    let token = registration_token(&address, &key, cluster.hub.now_ms() / 1000 + 3600);
    let request = format!("PUT /{SCOPE}/registrations/{id}/register?api-version=2021-06-01");
    cluster.send(&request, &format!("authorization: {token}\r\n"), &json!({ "registrationId": id })).await
}

fn check_identity(cluster: &Cluster, known: &Known, id: &str) -> Result<DeviceRow, String> {
    let view = cluster.hub.find(&DeviceKey::device(id));
    let row = view.ok_or_else(|| format!("{id} has registered, and has no identity"))?.device;
    if known.generations.get(id).is_some_and(|first| *first != row.generation) {
        return Err(format!("{id} has got a second identity"));
    }
    if known.disabled.contains(id) && !row.spec.disabled {
        return Err(format!("a registration has enabled {id}"));
    }
    Ok(row)
}
