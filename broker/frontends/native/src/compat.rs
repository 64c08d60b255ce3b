//! The released way to start the listener without forwarding.

use std::sync::Arc;

use fleetline_hub::stream::Hub;

use crate::access::Authorizer;
use crate::{QuicFront, QuicOptions, StartError};

impl QuicFront {
    /// Like [`QuicFront::start_with`], without forwarding.
    ///
    /// # Errors
    /// See [`QuicFront::start_with`].
    pub fn start(
        options: QuicOptions,
        hub: Arc<dyn Hub>,
        authorizer: Arc<dyn Authorizer>,
    ) -> Result<QuicFront, StartError> {
        QuicFront::start_with(options, hub, authorizer, None)
    }
}
