//! Errors of the Blob Storage API, in the XML form that the storage SDKs parse.

use fleetline_hub::devices::hub::AskError;
use fleetline_hub::http::rest::RestError;
use fleetline_hub::stream::HubError;
use http::{Response, StatusCode};

use crate::reply::{self, Body};

/// An error response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StorageError {
    status: StatusCode,
    code: &'static str,
    text: String,
}

impl StorageError {
    pub(super) fn new(status: StatusCode, code: &'static str, text: impl Into<String>) -> StorageError {
        StorageError { status, code, text: text.into() }
    }

    pub(super) fn bad(code: &'static str, text: impl Into<String>) -> StorageError {
        StorageError::new(StatusCode::BAD_REQUEST, code, text)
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

    pub(super) fn missing_block() -> StorageError {
        StorageError::bad("InvalidBlockList", "a block of the list was not sent")
    }

    /// The error for the dispatcher, with its Blob Storage code.
    pub(crate) fn into_coded(self) -> RestError {
        RestError::new(self.status, self.text).with_protocol_code(self.code)
    }

    /// Reverses [`StorageError::into_coded`]. It is `None` for any other error.
    pub(crate) fn from_coded(error: &RestError) -> Option<StorageError> {
        Some(StorageError::new(error.status, error.protocol_code()?, error.text.as_str()))
    }

    pub(super) fn into_text(self) -> String {
        self.text
    }

    pub(super) fn into_response(self) -> Response<Body> {
        let text = self.text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        let body = format!(
            "<?xml version=\"1.0\" encoding=\"utf-8\"?><Error><Code>{}</Code><Message>{text}</Message></Error>",
            self.code
        );
        let mut response = reply::text(self.status, "application/xml", body);
        reply::put(&mut response, "x-ms-error-code", self.code);
        if self.status == StatusCode::SERVICE_UNAVAILABLE {
            reply::put(&mut response, "retry-after", "2");
        }
        response
    }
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
    fn from(error: StorageError) -> RestError {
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
