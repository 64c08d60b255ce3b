//! Ids and small values that all layers share.
//!
//! Everything here is a plain value without I/O or clock. Besides ids, the crate has the small formats that all layers
//! use: dates ([`utc`]), URL escapes ([`percent`]) and the catalog of named streams ([`streams`]). A position in the Raft log
//! ([`LogIndex`]) and a position in a stream ([`Offset`]) are separate types. A partition's stream index
//! (`fleetline-streams`) maps between them. [`Feature`] lists what each feature level adds.
#![deny(missing_docs)]

mod backoff;
pub mod batch_delay;
pub mod cause;
pub mod confirmation;
mod feature_level;
mod gaps;
mod ids;
pub mod key_hash;
pub mod percent;
pub mod query_string;
mod secret_debug;
pub mod streams;
mod time;
pub mod utc;
pub mod zoo;

pub use backoff::Backoff;
pub use feature_level::{FEATURE_LEVEL, Feature, LEVEL_MIN};
pub use gaps::Gaps;
pub use ids::{
    GroupId, LogId, LogIndex, MemberId, NodeId, Offset, PartitionId, PartitionKind, ProducerId, Term,
};
pub use time::TimestampMs;
pub use zoo::{mutant, situation};

/// Ends the name of an object that stands for an unfinished multipart upload. Deleting that object aborts the upload. No
/// uploaded file has such a name, because its `~` would be escaped.
pub const TRANSFER_RECORD_SUFFIX: &str = "~transfer";

/// Picks the partition of a device (or any other key): a stable hash of its id (FNV-1a, 64 bit,
/// finished with a multiply-xorshift so that low bits depend on all input).
///
/// The result must never change. It decides where a device's history is stored, so a change would split that history
/// over two partitions. A test pins known values.
///
/// `partitions` is the count the cluster was made with; zero is treated as one.
pub fn partition_of_key(key: &[u8], partitions: u32) -> PartitionId {
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    for byte in key {
        hash ^= u64::from(*byte);
        hash = hash.wrapping_mul(0x0000_0100_0000_01b3);
    }
    hash ^= hash >> 33;
    hash = hash.wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash ^= hash >> 33;
    PartitionId((hash % u64::from(partitions.max(1))) as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The hash decides where a device's data lives: these values may never change.
    #[test]
    fn partition_of_key_is_pinned() {
        let found: Vec<u32> = ["", "a", "device-1", "device-2", "thermostat/7"]
            .iter()
            .map(|k| partition_of_key(k.as_bytes(), 16).0)
            .collect();
        assert_eq!(found, PINNED);
    }

    const PINNED: [u32; 5] = [2, 13, 14, 9, 1];

    #[test]
    fn keys_spread_over_partitions() {
        let mut counts = [0u32; 16];
        for i in 0..16_000 {
            counts[partition_of_key(format!("device-{i}").as_bytes(), 16).0 as usize] += 1;
        }
        assert!(counts.iter().all(|c| (800..1200).contains(c)), "{counts:?}");
    }
}
