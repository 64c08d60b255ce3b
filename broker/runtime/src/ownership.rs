//! The record of which resources `fleetline apply` has created, and may therefore prune.
//!
//! Each such resource has a document. The document is written after the resource, so a crash can leave a
//! resource that is never pruned, but no claim on a resource that somebody else creates later.

pub mod applied;
pub mod listings;
#[cfg(test)]
mod samples;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use fleetline_devices::after_restore::documents::{AfterRestore, DocumentKind};
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_types::{PartitionId, partition_of_key};
use serde::{Deserialize, Serialize};

use crate::codec::Codec;
use crate::documents::Table;
use crate::retry::retry;

/// The claims by `SECTION/KEY`.
const CLAIMS: Table<Claim> = Table::new("apply/created/", Codec::json());
/// The lease under which one file at a time is applied. Its value is a random number that identifies the holder.
pub const LEASE: Table<u64> = Table::new("apply/lease", Codec::json());

/// All kinds of documents that applying a file writes.
pub const DOCUMENTS: &[DocumentKind] = &[
    CLAIMS.after_restore(AfterRestore::FollowNewer(follow_newer)),
    listings::LISTINGS.after_restore(AfterRestore::Keep),
    applied::APPLIED.after_restore(AfterRestore::Keep),
    LEASE.after_restore(AfterRestore::Delete),
];

/// How often a request is repeated while its partition has no leader.
const RETRIES: u32 = 5;
/// How long [`release`] may delay its caller.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Says that a resource was created from a file, or adopted by a file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The owners of the files that list the resource, separated by commas. Empty if a restore has ended the claim.
    pub owner: String,
    /// The identity of the resource. The claim doesn't cover a resource with another identity.
    pub identity: String,
}

impl Claim {
    /// The claim after an owner has joined or left it, if that changes it. The last owner stays, and an ended claim stays ended.
    pub fn shared(&self, owner: &str, joins: bool) -> Option<Claim> {
        if self.owner.is_empty()
            || self.owner == owner
            || self.owner.split(',').any(|name| name == owner) == joins
        {
            return None;
        }
        let others = self.owner.split(',').filter(|name| *name != owner);
        let owners: Vec<&str> = others.chain(joins.then_some(owner)).collect();
        Some(Claim { owner: owners.join(","), identity: self.identity.clone() })
    }
}

fn locate(devices: &dyn DeviceHub, section: &str, key: &str) -> (PartitionId, String) {
    (partition_of_key(key.as_bytes(), devices.partitions()), [section, key].join("/"))
}

/// Reads the claim on a resource.
///
/// # Errors
/// Its partition doesn't answer.
pub async fn get(devices: &dyn DeviceHub, section: &str, key: &str) -> Result<Option<Claim>, AskError> {
    let (partition, name) = locate(devices, section, key);
    Ok(CLAIMS.get(devices, partition, &name).await?.value)
}

/// Stores the claim on a resource.
///
/// # Errors
/// Its partition doesn't answer.
pub async fn put(devices: &dyn DeviceHub, section: &str, key: &str, claim: &Claim) -> Result<(), AskError> {
    let (partition, name) = locate(devices, section, key);
    retry(RETRIES, || CLAIMS.upsert(devices, partition, &name, claim)).await
}

/// Deletes the claim on a resource, if there is a claim.
///
/// # Errors
/// Its partition doesn't answer.
pub async fn delete(devices: &dyn DeviceHub, section: &str, key: &str) -> Result<(), AskError> {
    let (partition, name) = locate(devices, section, key);
    if retry(RETRIES, || get(devices, section, key)).await?.is_some() {
        retry(RETRIES, || CLAIMS.delete(devices, partition, &name)).await?;
    }
    Ok(())
}

/// Ends the claim on a resource that somebody has deleted or created without a file.
///
/// A failure is only logged, because revoking access must not depend on a further partition.
pub async fn release(devices: &dyn DeviceHub, section: &str, key: &str) {
    if !matches!(tokio::time::timeout(RELEASE_TIMEOUT, delete(devices, section, key)).await, Ok(Ok(()))) {
        tracing::warn!(section, entry = ?key, "a partition doesn't answer: if a hub file once created this entry, pruning may still delete it");
    }
}

/// Calls `visit` with the section, the key and the value of each claim.
///
/// # Errors
/// A partition doesn't answer.
pub async fn for_each(
    devices: &dyn DeviceHub,
    mut visit: impl FnMut(&str, &str, Claim) + Send,
) -> Result<(), AskError> {
    for partition in (0..devices.partitions()).map(PartitionId) {
        let mut scan = CLAIMS.scan(devices, partition, "").retries(RETRIES);
        while let Some(page) = scan.next_page().await? {
            for entry in page {
                let (section, key) = entry.key.split_once('/').unwrap_or_default();
                visit(section, key, entry.value);
            }
        }
    }
    Ok(())
}

/// All documents of a table, by section and key.
async fn by_section<T>(
    devices: &dyn DeviceHub,
    table: Table<T>,
) -> Result<BTreeMap<String, BTreeMap<String, T>>, AskError> {
    let mut sections: BTreeMap<String, BTreeMap<String, T>> = BTreeMap::new();
    for partition in (0..devices.partitions()).map(PartitionId) {
        let mut scan = table.scan(devices, partition, "").retries(RETRIES);
        while let Some(page) = scan.next_page().await? {
            for entry in page {
                let (section, key) = entry.key.split_once('/').unwrap_or_default();
                sections.entry(section.to_owned()).or_default().insert(key.to_owned(), entry.value);
            }
        }
    }
    Ok(sections)
}

/// A restore takes policies and credentials from the newest backup. Without an identity, such an entry may be one that somebody
/// has created after the claim ended.
fn follow_newer(restored: &Bytes, newer: Option<&Bytes>) -> Option<(Bytes, &'static str)> {
    let claim: Claim = serde_json::from_slice(restored).ok()?;
    let ended = serde_json::to_vec(&Claim::default()).ok()?;
    (claim.identity.is_empty() && !claim.owner.is_empty() && newer != Some(restored)).then(|| {
        (ended.into(), "no longer pruned by `fleetline apply`, because it was deleted after the backup")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_pinned() {
        let (name, value) = samples::DOCUMENTS[0];
        let claim = Claim { owner: "default".to_owned(), identity: "17".to_owned() };
        assert_eq!(CLAIMS.name("streams/alarms"), name);
        assert_eq!(serde_json::to_string(&claim).unwrap(), value);
        assert_eq!(serde_json::from_str::<Claim>(value).unwrap(), claim);
        assert_eq!(claim.shared("other", true).unwrap().owner, "default,other");
    }

    #[test]
    fn a_restore_ends_a_claim_without_an_identity_that_a_newer_backup_lacks() {
        let claim = Bytes::from_static(br#"{"owner":"default","identity":""}"#);
        assert_eq!(follow_newer(&claim, None).unwrap().0, r#"{"owner":"","identity":""}"#);
        assert_eq!(follow_newer(&claim, Some(&claim)), None);
        assert_eq!(follow_newer(&samples::DOCUMENTS[0].1.into(), None), None);
    }
}
