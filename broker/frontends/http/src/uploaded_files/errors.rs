//! Errors of the Blob Storage API, in the XML form that the storage SDKs parse.

use fleetline_hub::devices::hub::AskError;
use fleetline_hub::http::rest::RestError;
use fleetline_hub::stream::HubError;
use http::{Response, StatusCode};

use crate::reply::{self, Body};

/// A [`RestError`] with a code of Blob Storage. It has its own type for its conversions: the storage SDKs must retry every
/// failure of the hub.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StorageError(pub(crate) RestError);

impl StorageError {
    pub(super) fn new(status: StatusCode, code: &'static str, text: impl Into<String>) -> StorageError {
        StorageError(RestError::new(status, text).with_protocol_code(code))
    }

    pub(super) fn bad(code: &'static str, text: impl Into<String>) -> StorageError {
        StorageError::new(StatusCode::BAD_REQUEST, code, text)
    }

    pub(super) fn forbidden(text: &str) -> StorageError {
        StorageError::new(StatusCode::FORBIDDEN, "AuthenticationFailed", text)
    }

    pub(super) fn internal(error: impl std::fmt::Display) -> StorageError {
        // The store's error may name internal locations, so the client doesn't get it.
        tracing::warn!(%error, "the store of uploaded files failed");
        let text = "the file can't be stored or read now";
        StorageError::new(StatusCode::INTERNAL_SERVER_ERROR, "InternalError", text)
    }

    /// A size limit is reached. The SDKs don't retry this error.
    pub(super) fn full(text: impl Into<String>) -> StorageError {
        StorageError::new(StatusCode::INSUFFICIENT_STORAGE, "InsufficientStorage", text)
    }

    /// The request may succeed later. The SDKs retry this error.
    pub(super) fn unavailable(text: impl Into<String>) -> StorageError {
        StorageError::new(StatusCode::SERVICE_UNAVAILABLE, "ServerBusy", text)
    }

    pub(super) fn missing() -> StorageError {
        StorageError::new(StatusCode::NOT_FOUND, "BlobNotFound", "there is no such file")
    }

    pub(super) fn changed() -> StorageError {
        let text = "the file doesn't have the ETag in If-Match";
        StorageError::new(StatusCode::PRECONDITION_FAILED, "ConditionNotMet", text)
    }

    pub(super) fn missing_block() -> StorageError {
        StorageError::bad("InvalidBlockList", "a block of the list was not sent")
    }

    pub(super) fn into_text(self) -> String {
        self.0.text
    }
}

/// The response for an error with this code.
pub(super) fn response(error: &RestError, code: &str) -> Response<Body> {
    let text = error.text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let body = format!(
        "<?xml version=\"1.0\" encoding=\"utf-8\"?><Error><Code>{code}</Code><Message>{text}</Message></Error>"
    );
    let mut response = reply::text(error.status, "application/xml", body);
    reply::put(&mut response, "x-ms-error-code", code);
    if error.status == StatusCode::SERVICE_UNAVAILABLE {
        reply::put(&mut response, "retry-after", "2");
    }
    response
}

impl From<AskError> for StorageError {
    fn from(error: AskError) -> StorageError {
        StorageError::unavailable(RestError::from(error).text)
    }
}

impl From<HubError> for StorageError {
    fn from(error: HubError) -> StorageError {
        StorageError::unavailable(error.to_string())
    }
}

/// For the requests with which a device starts and finishes an upload.
impl From<StorageError> for RestError {
    fn from(StorageError(error): StorageError) -> RestError {
        if error.status == StatusCode::SERVICE_UNAVAILABLE {
            RestError::unavailable(error.text).with_retry_after(2)
        } else {
            RestError::internal(error.text)
        }
    }
}

impl From<object_store::Error> for StorageError {
    fn from(error: object_store::Error) -> StorageError {
        match error {
            object_store::Error::NotFound { .. } => StorageError::missing(),
            error => StorageError::internal(error),
        }
    }
}
