//! Whether a request may still write a file. A node can stall at any point, so a writer asks again before each step that
//! takes effect.
//!
//! Not here: the signature of the URL (`signed_url`), and the state of the device.

use fleetline_hub::devices::hub::DeviceHub;
use fleetline_types::Feature;
use http::StatusCode;

use super::errors::StorageError;
use super::{ObjectFront, open_uploads};

/// The upload that a request belongs to.
pub(super) struct Permit<'a> {
    pub(super) objects: &'a ObjectFront,
    pub(super) devices: &'a dyn DeviceHub,
    pub(super) blob: &'a str,
    /// `None` for a URL that was signed below feature level 4.
    pub(super) upload_id: Option<&'a str>,
}

impl Permit<'_> {
    /// Fails if the upload is over. A file must not change after services have been notified of it.
    pub(super) async fn check(&self) -> Result<(), StorageError> {
        let is_open = match self.upload_id {
            Some(id) => open_uploads::is_open(self.devices, self.blob, id).await?,
            None => !self.objects.is_finished(self.blob).await?,
        };
        if is_open { Ok(()) } else { Err(finished()) }
    }

    /// Like [`Permit::check`], and ends the earlier uploads of the file, whose requests may be waiting in a stalled node.
    pub(super) async fn claim(&self) -> Result<(), StorageError> {
        let Some(id) = self.upload_id else { return self.check().await };
        let is_open = open_uploads::close_earlier(self.devices, self.blob, id).await?;
        if is_open { Ok(()) } else { Err(finished()) }
    }

    /// Whether all nodes change files through `fenced_store`.
    pub(super) fn are_all_nodes_fenced(&self) -> bool {
        self.devices.supports(Feature::UploadDocuments)
    }
}

fn finished() -> StorageError {
    let text = "the upload is finished, or a later upload has written the file: start a new upload";
    StorageError::new(StatusCode::FORBIDDEN, "AuthenticationFailed", text)
}
