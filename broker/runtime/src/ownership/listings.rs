//! The record of what hub files list without owning it: entries that existed before, and single values such as tags.
//!
//! `fleetline apply` compares a file with it, to name what the file has dropped and what still stays in the hub. A listing alone
//! never deletes anything.

use std::collections::{BTreeMap, BTreeSet};

use fleetline_hub::devices::hub::{AskError, DeviceHub};

use super::{RETRIES, locate};
use crate::codec::Codec;
use crate::documents::Table;
use crate::retry::retry;

/// The paths of values inside an entry.
pub type Paths = BTreeSet<Vec<String>>;
/// The owners that have listed an entry, each with the values that it has listed.
pub type Listers = BTreeMap<String, Paths>;

/// The listings by `SECTION/KEY`.
pub(super) const LISTINGS: Table<Listers> = Table::new("apply/listed/", Codec::json());

/// Replaces one owner's listing of an entry. `None` removes it.
///
/// # Errors
/// The entry's partition doesn't answer.
pub async fn set(
    devices: &dyn DeviceHub,
    section: &str,
    key: &str,
    owner: &str,
    paths: Option<&Paths>,
) -> Result<(), AskError> {
    let (partition, name) = locate(devices, section, key);
    let change = |before: Option<&Listers>| {
        let mut listers = before.cloned().unwrap_or_default();
        listers.remove(owner);
        listers.extend(paths.map(|paths| (owner.to_owned(), paths.clone())));
        Ok::<_, AskError>((!listers.is_empty()).then_some(listers))
    };
    retry(RETRIES, || LISTINGS.update(devices, partition, &name, change)).await.map(drop)
}

/// All listings by section and key.
///
/// # Errors
/// A partition doesn't answer.
pub async fn all(devices: &dyn DeviceHub) -> Result<BTreeMap<String, BTreeMap<String, Listers>>, AskError> {
    super::by_section(devices, LISTINGS).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_pinned() {
        let (name, value) = crate::ownership::samples::DOCUMENTS[1];
        let paths = Paths::from([vec!["tags".to_owned(), "site".to_owned()]]);
        let listers = Listers::from([("default".to_owned(), paths)]);
        assert_eq!(LISTINGS.name("devices/pump"), name);
        assert_eq!(serde_json::to_string(&listers).unwrap(), value);
        assert_eq!(serde_json::from_str::<Listers>(value).unwrap(), listers);
    }
}
