//! Names that earlier releases have published, for programs that were written against them.

pub use fleetline_types::FEATURE_LEVEL;
