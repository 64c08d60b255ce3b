//! Finds and repairs damaged or diverged replicas.

pub(crate) mod replica_comparison;
pub(crate) mod scrub;
