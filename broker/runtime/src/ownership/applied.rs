//! The record of the values that hub files have given each entry, as digests.
//!
//! A starting node compares its file with the record, and writes only the values that the file has changed. The record outlasts
//! its resource, so a deleted entry stays deleted.
//!
//! Not here: computing and comparing digests (`hub_file/digests.rs` in the HTTP front end).

use std::collections::BTreeMap;

use fleetline_hub::devices::hub::{AskError, DeviceHub};
use serde::{Deserialize, Serialize};

use super::{RETRIES, locate};
use crate::codec::Codec;
use crate::documents::Table;
use crate::retry::retry;

/// The records by `SECTION/KEY`. They need the feature `HubFileDigests`.
pub(super) const APPLIED: Table<Applied> = Table::new("apply/digests/", Codec::json());

/// The records by section and key.
pub type Records = BTreeMap<String, BTreeMap<String, Applied>>;

/// What files have given one entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Applied {
    /// The salt of all digests in this record.
    pub salt: String,
    /// The entry in the last file that a node has started with.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at_start: Option<Digests>,
    /// The entry in the last file of `fleetline apply`, unless a start has changed the entry since.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_request: Option<Digests>,
    /// The nodes that haven't started since another node's file changed or dropped the entry, each with the digest of the entry
    /// before that change.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub behind: BTreeMap<u64, String>,
}

/// The digests of an entry and of its fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digests {
    /// The longest recorded path. The path of the entry itself has the length 0.
    pub depth: usize,
    /// The digest of each value, by the digest of its path.
    pub fields: BTreeMap<String, String>,
}

/// Replaces the record of an entry. `None` removes it.
///
/// # Errors
/// The entry's partition doesn't answer, or its disk is full.
pub async fn set(
    devices: &dyn DeviceHub,
    section: &str,
    key: &str,
    record: Option<&Applied>,
) -> Result<(), AskError> {
    let (partition, name) = locate(devices, section, key);
    match record {
        Some(record) => retry(RETRIES, || APPLIED.upsert(devices, partition, &name, record)).await,
        None => retry(RETRIES, || APPLIED.delete(devices, partition, &name)).await,
    }
}

/// All records.
///
/// # Errors
/// A partition doesn't answer.
pub async fn all(devices: &dyn DeviceHub) -> Result<Records, AskError> {
    super::by_section(devices, APPLIED).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_pinned() {
        let (name, value) = crate::ownership::samples::DOCUMENTS[2];
        let digests = Digests { depth: 1, fields: BTreeMap::from([("0a".to_owned(), "1b".to_owned())]) };
        let record = Applied {
            salt: "5a".to_owned(),
            at_start: Some(digests.clone()),
            on_request: Some(digests),
            behind: BTreeMap::from([(2, "3c".to_owned())]),
        };
        assert_eq!(APPLIED.name("policies/app"), name);
        assert_eq!(serde_json::to_string(&record).unwrap(), value);
        assert_eq!(serde_json::from_str::<Applied>(value).unwrap(), record);
    }
}
