//! Names that earlier releases have published, for programs that were written against them.

use fleetline_types::Feature;

/// The level of [`Feature::Fleet`].
pub const FLEET_LEVEL: u32 = Feature::Fleet.level();

impl crate::GuardedAppend {
    /// The level of [`Feature::GuardedAppend`].
    #[doc(hidden)]
    pub const LEVEL: u32 = Feature::GuardedAppend.level();
}
