//! The names and options of the directed runs in `impaired.rs`.

use super::Options;

/// The impairment of the first partition's leader, while all other nodes are healthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Impairment {
    /// Its log's writes never complete, but it goes on sending heartbeats.
    StalledDisk,
    /// Its disk has only the reserve left.
    FullDisk,
    /// It and one other node can't reach each other.
    CutLink,
    /// It is lost for good, and the operator removes it without adding a node.
    Removed,
}

impl Impairment {
    /// All impairments.
    pub const ALL: [Impairment; 4] =
        [Impairment::StalledDisk, Impairment::FullDisk, Impairment::CutLink, Impairment::Removed];
}

impl Options {
    /// The options of a seed for a run with an [`Impairment`]. Consecutive seeds take them in turn, on three nodes and then on
    /// five.
    pub fn of_impairment(seed: u64) -> Options {
        let kinds = Impairment::ALL.len() as u64;
        let nodes = if (seed / kinds).is_multiple_of(2) { 3 } else { 5 };
        Options {
            impairment: Some(Impairment::ALL[(seed % kinds) as usize]),
            one_node: false,
            nodes,
            voters: nodes,
            retention_bytes: 0,
            transfer_rate: 0,
            faults: Vec::new(),
            ..Options::of_one_node(seed, 0)
        }
    }
}
