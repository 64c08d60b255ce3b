//! The FunctionRpc messages, generated from `proto/worker.proto`.
//!
//! Used by `convert` and by the host's end of the stream (`broker/services/workers`). [`DESCRIPTOR`] is what
//! the launchers of other languages make their message classes of.

#![allow(missing_docs, clippy::all)]

include!(concat!(env!("OUT_DIR"), "/azure_functions_rpc_messages.rs"));

/// The `FileDescriptorSet` of the protocol, with what it imports.
pub const DESCRIPTOR: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/worker.descriptor"));

/// The source of the protocol, for a library that reads that.
pub const PROTO: &str = include_str!("../proto/worker.proto");

/// The method that a worker calls.
pub const EVENT_STREAM: &str = "/AzureFunctionsRpcMessages.FunctionRpc/EventStream";

pub use streaming_message::Content;

impl From<Content> for StreamingMessage {
    fn from(content: Content) -> Self {
        Self { request_id: String::new(), content: Some(content) }
    }
}

/// Omits the URL, the headers and the body, which can hold credentials.
impl std::fmt::Debug for RpcHttp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RpcHttp")
            .field("method", &self.method)
            .field("status_code", &self.status_code)
            .finish_non_exhaustive()
    }
}

/// Omits the value.
impl std::fmt::Debug for RpcHttpCookie {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RpcHttpCookie").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Omits the environment, which holds the app's settings.
impl std::fmt::Debug for FunctionEnvironmentReloadRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FunctionEnvironmentReloadRequest")
            .field("function_app_directory", &self.function_app_directory)
            .finish_non_exhaustive()
    }
}
