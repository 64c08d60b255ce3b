//! Names that earlier releases have published, for programs that were written against them.

use fleetline_state::StateError;
use fleetline_types::Feature;

pub use crate::edge_scopes::normalize_scopes as said_scopes;
pub use crate::level_limits as limits;
use crate::{Answers, DeviceKey, ErrorReply, Proof, Verified};

/// The level of [`Feature::Fleet`].
pub const FLEET_LEVEL: u32 = Feature::Fleet.level();

impl crate::GuardedAppend {
    /// The level of [`Feature::GuardedAppend`].
    #[doc(hidden)]
    pub const LEVEL: u32 = Feature::GuardedAppend.level();
}

impl Answers<'_> {
    /// The released name of [`Answers::verify_proof`].
    ///
    /// # Errors
    /// When a row can't be read.
    #[doc(hidden)]
    pub fn judge(
        &self,
        applied: u64,
        key: &DeviceKey,
        proof: &Proof,
    ) -> Result<Result<Verified, ErrorReply>, StateError> {
        self.verify_proof(applied, key, proof)
    }
}
