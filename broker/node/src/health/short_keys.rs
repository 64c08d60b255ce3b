//! Reports the stored keys that are too short. They keep working, but a new key of that length would be refused.
//!
//! `issues` asks for the health issues. Settings are checked on each request. The identities of a partition are read in the
//! background once for each term that this node leads, and again only when a reported identity has been repaired.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_devices::{DeviceKey, DeviceQuery, DeviceRow};
use fleetline_health::{Finding, State};
use fleetline_iothub::sas::KEY_BYTES_MIN;
use fleetline_settings::Setting;
use fleetline_settings::definitions::policies::POLICIES;
use fleetline_settings::definitions::signalr::SIGNALR;
use fleetline_state::StateError;
use fleetline_types::{NodeId, PartitionId, Term};
use parking_lot::Mutex;

use crate::control_group::Control;
use crate::replicas::LocalReplicas;

const ID: &str = "short-key";
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The most identities that are looked for in a partition, and named in the issue.
const NAMED_MAX: usize = 5;
const PAGE_ROWS: usize = 1024;

/// The first identities with a short key in each partition that this node leads, and the term in which they were found.
#[derive(Default)]
pub(crate) struct ShortKeys(Mutex<BTreeMap<PartitionId, (Term, Vec<DeviceKey>)>>);

impl ShortKeys {
    /// Keeps the identities current until the node stops.
    pub(crate) async fn watch(self: Arc<Self>, hosting: Arc<LocalReplicas>) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let mut led = hosting.all();
            led.retain(|partition| partition.group().is_leader() && partition.device_head().devices > 0);
            self.0.lock().retain(|id, _| led.iter().any(|partition| partition.id() == *id));
            for partition in led {
                let info = partition.info();
                let known =
                    self.0.lock().get(&info.partition).filter(|(term, _)| *term == info.term).cloned();
                let known = match known {
                    Some((_, known)) if known.is_empty() => continue,
                    None if info.apply_lag > 0 => continue,
                    known => known.map(|(_, known)| known),
                };
                match tokio::task::spawn_blocking(move || find(partition.devices(), known)).await {
                    Ok(Ok(found)) => drop(self.0.lock().insert(info.partition, (info.term, found))),
                    error => {
                        tracing::debug!(partition = %info.partition, ?error, "the keys of devices can't be checked now")
                    }
                }
            }
        }
    }

    /// The health issues about settings, and about the identities that `node` has found.
    pub(crate) fn findings(&self, control: &Control, node: NodeId) -> Vec<Finding> {
        let state = control.view();
        let of_setting = |setting: &Setting| {
            let value = setting.to_json(&state.hub.get(setting.name)?.value);
            let name = setting.documented_name();
            let todo = format!("replace each with a new key, using `fleetline hub settings set {name}`");
            describe(name, &setting.short_keys(&value), &todo)
        };
        let mut found: Vec<Finding> =
            [POLICIES.untyped(), SIGNALR.untyped()].iter().filter_map(of_setting).collect();
        let names: Vec<String> =
            self.0.lock().values().flat_map(|(_, keys)| keys).map(DeviceKey::text).collect();
        let todo = "replace the keys of these devices and modules; the issue then names the next ones";
        found.extend(
            describe("devices", &names, todo).map(|finding| Finding { node: Some(node.0), ..finding }),
        );
        found
    }
}

/// The first identities with a short key. `known` is the previous result, which stays as long as none of them is repaired.
fn find(query: DeviceQuery<'_>, known: Option<Vec<DeviceKey>>) -> Result<Vec<DeviceKey>, StateError> {
    let has_short_key = |row: &DeviceRow| row.spec.auth.short_keys().next().is_some();
    if let Some(known) = known {
        let rows: Vec<_> = known.iter().map(|key| query.device(key)).collect::<Result<_, _>>()?;
        if rows.iter().all(|row| row.as_ref().is_some_and(has_short_key)) {
            return Ok(known);
        }
    }
    let mut found = Vec::new();
    let mut next = Some(Bytes::new());
    while let Some(from) = next.filter(|_| found.len() < NAMED_MAX) {
        let page = query.devices(&from, PAGE_ROWS)?;
        found.extend(page.rows.into_iter().filter(has_short_key).map(|row| row.key));
        next = page.next;
    }
    found.truncate(NAMED_MAX);
    Ok(found)
}

fn describe(subject: &str, names: &[String], todo: &str) -> Option<Finding> {
    if names.is_empty() {
        return None;
    }
    let more = if names.len() >= NAMED_MAX { ", and possibly more" } else { "" };
    let names = names[..names.len().min(NAMED_MAX)].join(", ");
    let what = format!("{subject}: keys with fewer than {KEY_BYTES_MIN} bytes can be guessed: {names}{more}");
    Some(Finding { subject: subject.to_owned(), ..Finding::new(ID, State::Degraded, what, todo) })
}

#[cfg(test)]
mod tests {
    use fleetline_state::memory::MemState;
    use fleetline_state::{KeyKind, StateBatch, StateStore};
    use fleetline_types::GroupId;
    use prost::Message;

    use super::*;

    fn store_key(store: &MemState, device: &str, key: &str) {
        let mut row = DeviceRow { key: DeviceKey::device(device), ..DeviceRow::default() };
        key.clone_into(&mut row.spec.auth.secondary_key);
        let mut batch = StateBatch::default();
        batch.put(
            GroupId::of_partition(PartitionId(0)),
            KeyKind::Device,
            row.key.row_key(),
            row.encode_to_vec(),
        );
        store.write(batch).unwrap();
    }

    #[test]
    fn the_next_identities_are_named_after_a_repair() {
        let store = MemState::new();
        let query = DeviceQuery::new(&store, PartitionId(0));
        (0..7).for_each(|number| store_key(&store, &format!("d{number}"), "AA=="));
        let found = find(query, None).unwrap();
        store_key(&store, "d0", "MDEyMzQ1Njc4OWFiY2RlZg==");
        let names: Vec<String> = find(query, Some(found)).unwrap().iter().map(DeviceKey::text).collect();
        assert_eq!(
            describe("devices", &names, "").unwrap().what,
            "devices: keys with fewer than 16 bytes can be guessed: d1, d2, d3, d4, d5, and possibly more"
        );
        assert!(describe("devices", &[], "").is_none());
    }
}
