//! Steady leaders: when all disks or all links are equally slow, leaders don't keep moving.
//!
//! The hub gets some time to adapt its timers. After that, the terms that had a leader are counted for each partition.

use std::collections::{BTreeMap, BTreeSet};

use super::{Failure, Millis, Observations, seconds};

const SETTLED_WITHIN: Millis = 15_000;
/// A busy machine can cause an election, and the preferred leader then takes over again.
const CHANGES_MAX: usize = 2;

/// Checks the leaders during each uniform fault.
///
/// # Errors
/// The first partition whose leader changed too often.
pub fn check_leaders(observed: &Observations) -> Result<(), Failure> {
    for fault in observed.faults.iter().filter(|fault| fault.is_uniform) {
        let settled = fault.from + SETTLED_WITHIN;
        let censuses = observed.censuses.iter().filter(|census| (settled..fault.to).contains(&census.at));
        let mut terms: BTreeMap<u32, BTreeSet<u64>> = BTreeMap::new();
        for (partition, replica) in censuses.flat_map(|census| census.nodes.values()).flatten() {
            terms.entry(*partition).or_default().extend(replica.led_term);
        }
        if let Some((partition, terms)) = terms.iter().find(|(_, terms)| terms.len() > CHANGES_MAX + 1) {
            return Err(Failure::Violated(format!(
                "partition {partition} had leaders in the terms {terms:?} from {} on ({})",
                seconds(settled),
                fault.name,
            )));
        }
    }
    Ok(())
}
