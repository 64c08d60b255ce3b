//! The parts of function apps that the workflows service uses: calling a function, output bindings, blob storage,
//! the JSON forms of records and twins, and the bindings of Durable Functions.

mod http_call;
mod outputs;
mod records;

pub use outputs::{OutputBinding, OutputError, OutputOrigin, PlacedOutput, RemoteOutputs, place_output};
pub use records::{RecordKind, is_sent_by_workflow, record_kind};

pub use crate::bindings::inputs::twin_json;
pub use crate::bindings::records::twin_change;
pub use crate::durable::{
    DURABLE_VALUE_BYTES_MAX, DurableApi, DurableRequest, ManagementUrls, ORCHESTRATOR_STATE_MARK,
};
pub use crate::http::sandbox::set_apart as sandbox_response;
pub use crate::rpc::{DurableCall, DurableFailure, DurableOutcome};
pub use crate::storage::blobs::{BlobRef, BlobStore};
pub use crate::triggers::durable::DURABLE_CALL_BYTES_MAX;
