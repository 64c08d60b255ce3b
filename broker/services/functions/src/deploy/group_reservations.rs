//! Reserves the plain name of a consumer group for one app.
//!
//! `consumer_groups` reserves a name before the manifest that uses it is stored. An app that doesn't get the name uses a private
//! group. `deployer` and `removal` release names afterwards.
//!
//! A reservation records the version of the app's setting that the new manifest will replace. It is valid until that version is
//! replaced, and from then on while a retained version of the app uses the name. So a crash between the steps needs no repair:
//! the app's next change ends the reservation, and another app may take over a reservation that has ended.
//!
//! Invariant: a reservation is replaced or deleted only by compare-and-set, and only if settings that are newer than the
//! reservation show that it has ended.

#[cfg(test)]
mod samples;

use fleetline_devices::Condition;
use fleetline_runtime::documents::Put;
use fleetline_runtime::retry::retry;
use fleetline_runtime::{Codec, Table};
use fleetline_types::PartitionId;
use serde::{Deserialize, Serialize};

use super::version_groups::{groups_of, has_started_in};
use crate::context::Core;
use crate::error::FunctionsError;
use crate::ids::sha256_hex;
use crate::options::REQUEST_RETRIES;
use crate::storage::app_store::AppStore;
use crate::storage::manifest;

/// By the hash of the group's name, which can be too long for a key.
pub(crate) const RESERVATIONS: Table<Reservation> = Table::new("fn/g/", Codec::json());
/// The partition with all reservations.
const PARTITION: PartitionId = PartitionId(0);
/// How often a reservation is attempted while other writers change it.
const ATTEMPTS: u32 = 8;

/// An app's right to a group name.
#[derive(Serialize, Deserialize)]
pub(crate) struct Reservation {
    group: String,
    app: String,
    /// The version of the app's setting when the name was reserved.
    base: u64,
}

impl Reservation {
    /// Call this only after synchronizing the settings. A version with damaged metadata may use the name.
    async fn is_valid(&self, core: &Core, store: &AppStore) -> Result<bool, FunctionsError> {
        let setting = core.cluster.setting(&format!("{}{}", manifest::PREFIX, self.app));
        if setting.version <= self.base {
            return Ok(true);
        }
        let Ok(found) = manifest::read(&setting) else { return Ok(true) };
        let found = found.unwrap_or_default();
        for version in &found.versions {
            let functions = groups_of(store, &self.app, &found, version).await?;
            if functions.is_none_or(|functions| has_started_in(&found, &functions, &self.group)) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Reserves a name for the manifest that replaces version `base` of the app's setting. Returns `false` if another app has it.
pub(super) async fn reserve(
    core: &Core,
    store: &AppStore,
    app: &str,
    base: u64,
    group: &str,
) -> Result<bool, FunctionsError> {
    let (devices, key) = (core.devices.as_ref(), sha256_hex(group.as_bytes()));
    let wanted = Reservation { group: group.to_owned(), app: app.to_owned(), base };
    for _ in 0..ATTEMPTS {
        let found = retry(REQUEST_RETRIES, || RESERVATIONS.get(devices, PARTITION, &key)).await?;
        if let Some(other) = &found.value {
            if other.app != app {
                devices.latest_settings().await?;
                if other.is_valid(core, store).await? {
                    return Ok(false);
                }
            } else if other.base >= base {
                // A node that is behind must not end the reservation of a newer deployment.
                return Ok(true);
            }
        }
        if let Put::Written(_) =
            RESERVATIONS.put(devices, PARTITION, &key, found.version, Some(&wanted)).await?
        {
            return Ok(true);
        }
    }
    Err(FunctionsError::Conflict(app.to_owned()))
}

/// Deletes the app's reservations that have ended. A failure is only logged, because those reservations block nobody.
pub(super) async fn release(core: &Core, store: &AppStore, app: &str) {
    if let Err(error) = try_release(core, store, app).await {
        tracing::debug!(app, %error, "some unused reservations of consumer groups stay until the app's next change");
    }
}

async fn try_release(core: &Core, store: &AppStore, app: &str) -> Result<(), FunctionsError> {
    let devices = core.devices.as_ref();
    let mut own = RESERVATIONS.scan(devices, PARTITION, "").all().await?;
    own.retain(|entry| entry.value.app == app);
    if !own.is_empty() {
        devices.latest_settings().await?;
    }
    for entry in own {
        if !entry.value.is_valid(core, store).await? {
            RESERVATIONS.write(devices, PARTITION, &entry.key, Condition::tag(entry.version), None).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_pinned() {
        for (name, text) in samples::DOCUMENTS {
            let reservation: Reservation = serde_json::from_str(text).unwrap();
            assert_eq!(serde_json::to_string(&reservation).unwrap(), *text);
            assert_eq!(RESERVATIONS.name(&sha256_hex(reservation.group.as_bytes())), *name);
        }
    }
}
