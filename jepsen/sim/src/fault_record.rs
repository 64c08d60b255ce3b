//! The record of an injected fault, for reports and for shrinking a failed run.

use std::fmt;
use std::time::Duration;

use fleetline_types::NodeId;

use crate::options::Fault;

/// An injected fault.
#[derive(Clone, Debug)]
pub struct Done {
    /// The fault's position in the sequence that the seed generates.
    pub number: u64,
    /// The kind of fault.
    pub fault: Fault,
    /// The target node; some faults hit other nodes too.
    pub node: NodeId,
    /// The virtual time of the injection.
    pub at: Duration,
}

impl fmt::Display for Done {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>3}: {:>7.3} s {:?} {}", self.number, self.at.as_secs_f64(), self.fault, self.node)
    }
}
