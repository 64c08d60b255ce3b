//! Names that earlier releases have published, for programs that were written against them.

use fleetline_types::Feature;

/// The level of [`Feature::Provisioning`].
pub const FEATURE_LEVEL: u32 = Feature::Provisioning.level();
