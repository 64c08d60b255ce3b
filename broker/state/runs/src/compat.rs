//! Names that earlier releases have published, for programs that were written against them.

use fleetline_types::Feature;

/// The level of [`Feature::Workflows`].
pub const LEVEL: u32 = Feature::Workflows.level();
