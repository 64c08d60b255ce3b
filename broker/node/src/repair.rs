//! Finds and repairs damaged or diverged replicas.

pub(crate) mod damaged_state;
pub(crate) mod only_copies;
pub(crate) mod replica_comparison;
pub(crate) mod scrub;
