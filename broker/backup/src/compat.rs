//! Names that earlier releases have published, for programs that were written against them.

use fleetline_types::Feature;

/// The level of [`Feature::HubOrigin`].
pub const ORIGIN_LEVEL: u32 = Feature::HubOrigin.level();
