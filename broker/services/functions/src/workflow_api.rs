//! The parts of function apps that the workflows service uses: calling a function, and the bindings of Durable Functions.

pub use crate::durable::{
    DURABLE_VALUE_BYTES_MAX, DurableApi, DurableRequest, ManagementUrls, ORCHESTRATOR_STATE_MARK,
};
pub use crate::http::sandbox::set_apart as sandbox_response;
pub use crate::rpc::{DurableCall, DurableFailure, DurableOutcome};
pub use crate::triggers::durable::DURABLE_CALL_BYTES_MAX;
