//! The headers `If-Match` and `If-None-Match` of a request for a file.

use fleetline_iothub::model::{IfMatch, parse_if_match};
use http::{StatusCode, header};
use serde::Serialize;

use super::ObjectFront;
use super::errors::StorageError;
use crate::call::Call;

/// The state that a request expects the file to have.
#[derive(Serialize)]
pub(super) struct Conditions {
    /// The ETag in `If-Match`.
    pub(super) etag: Option<String>,
    /// `If-None-Match: *` forbids overwriting the file on any node.
    must_be_new: bool,
}

impl Conditions {
    pub(super) fn of(call: &Call) -> Conditions {
        let etag = match call.header(header::IF_MATCH.as_str()).map(parse_if_match) {
            Some(IfMatch::Tag(etag)) => Some(etag),
            Some(IfMatch::Any) | None => None,
        };
        let must_be_new =
            call.header(header::IF_NONE_MATCH.as_str()).is_some_and(|value| value.trim() == "*");
        Conditions { etag, must_be_new }
    }

    /// Fails unless a write may begin. Returns the size of the file that it replaces in this node's store.
    pub(super) async fn check_write(&self, objects: &ObjectFront, blob: &str) -> Result<u64, StorageError> {
        if let Some(required) = &self.etag
            && objects.find_in_cluster(blob).await?.is_none_or(|found| found.etag != *required)
        {
            return Err(StorageError::changed());
        }
        let local = objects.find(blob).await?;
        if self.must_be_new {
            let exists = match objects.directory() {
                Some(directory) => directory.exists(blob).await?,
                None => local.is_some(),
            };
            if exists {
                let text = "the file already exists";
                return Err(StorageError::new(StatusCode::CONFLICT, "BlobAlreadyExists", text));
            }
        }
        Ok(local.map_or(0, |found| found.size))
    }
}
