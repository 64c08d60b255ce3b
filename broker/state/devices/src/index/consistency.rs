//! Checks a partition's index and count rows against the twins and job results that they are derived from.
//!
//! Apply maintains these rows incrementally. Tests, fuzzing and the simulation compute them from scratch here.

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_state::KeyKind;
use prost::Message;

use super::{IndexesRow, identity_entries};
use crate::rows::{CountRow, Counted, DeviceRow, JobResultRow, TwinRow, count_key};

/// Checks all rows of one partition. A complete index must have exactly the rows of its twins, and an incomplete index no
/// other rows. Counts must equal the assignments and results.
///
/// # Errors
/// A description of the first difference.
pub fn check_derived_rows(rows: &[(KeyKind, Bytes, Bytes)]) -> Result<(), String> {
    let definitions = rows.iter().find(|(kind, key, _)| *kind == KeyKind::Index && key.is_empty());
    let indexes: IndexesRow = definitions.map(|(_, _, row)| read(row)).transpose()?.unwrap_or_default();
    let (mut entries, mut stored_entries) = (BTreeMap::new(), BTreeMap::new());
    let (mut counts, mut stored_counts) = (BTreeMap::<Vec<u8>, u64>::new(), BTreeMap::new());
    for (kind, key, row) in rows {
        let with_key = |(prefix, value): (Vec<u8>, Bytes)| ([&prefix[..], &key[..]].concat(), value);
        match kind {
            KeyKind::Device => {
                entries.extend(identity_entries(&read::<DeviceRow>(row)?).into_iter().map(with_key))
            }
            KeyKind::Twin => {
                let twin: TwinRow = read(row)?;
                entries.extend(indexes.twin_entries(&twin, None).into_iter().map(with_key));
                for assignment in twin.assignments {
                    let key = count_key(Counted::Assignment, assignment.number, assignment.state);
                    *counts.entry(key).or_default() += 1;
                }
            }
            KeyKind::JobResult => {
                let job = u64::from_be_bytes(*key.first_chunk().ok_or("a job result has a short key")?);
                *counts.entry(count_key(Counted::Job, job, read::<JobResultRow>(row)?.state)).or_default() +=
                    1;
            }
            KeyKind::Index if !key.is_empty() => drop(stored_entries.insert(key.to_vec(), row.clone())),
            // No other row is left of a deleted device.
            KeyKind::Count if key.first() == Some(&(Counted::Rollout as u8)) => {}
            KeyKind::Count => drop(stored_counts.insert(key.to_vec(), read::<CountRow>(row)?.devices)),
            _ => {}
        }
    }
    if let Some((key, _)) = stored_entries.iter().find(|(key, row)| entries.get(*key) != Some(*row)) {
        return Err(format!("the index row {} belongs to no twin", key.escape_ascii()));
    }
    let is_missing = |key: &&Vec<u8>| indexes.has_all_rows(key[0]) && !stored_entries.contains_key(*key);
    if let Some(key) = entries.keys().find(is_missing) {
        return Err(format!("a complete index lacks the row {}", key.escape_ascii()));
    }
    if counts != stored_counts {
        return Err(format!("the counts are {stored_counts:?}, but assignments and results give {counts:?}"));
    }
    Ok(())
}

fn read<M: Message + Default>(row: &[u8]) -> Result<M, String> {
    M::decode(row).map_err(|error| error.to_string())
}
