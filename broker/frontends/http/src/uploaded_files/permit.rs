//! Whether a request may still write a file. Its bytes can take long to arrive, so a writer asks again before they take effect.
//!
//! Not here: the signature of the URL (`signed_url`).

use std::sync::{Arc, OnceLock};

use fleetline_devices::{Ask, DeviceKey, Request};
use fleetline_hub::devices::DeviceGateway;
use fleetline_hub::devices::hub::answered;
use fleetline_hub::http::rest::RestError;
use fleetline_iothub::errors::ErrorCode;

use super::errors::StorageError;
use super::quotas::device_of;
use super::{ObjectFront, open_uploads};

pub(super) const DEVICE_REVOKED: &str =
    "the device of this upload was disabled or deleted, or its credentials have changed";

/// The upload that a request belongs to.
pub(super) struct Permit {
    pub(super) objects: Arc<ObjectFront>,
    pub(super) gateway: Arc<DeviceGateway>,
    pub(super) blob: String,
    pub(super) upload_id: String,
    /// The version of the device's credentials in the URL.
    pub(super) auth_version: Option<u64>,
    /// The turn that this write of the whole file has taken (`open_uploads`).
    pub(super) turn: OnceLock<u64>,
}

impl Permit {
    /// Fails if the upload is over. A file must not change after services have been notified of it.
    pub(super) async fn check(&self) -> Result<(), StorageError> {
        if self.is_open().await? { Ok(()) } else { Err(finished()) }
    }

    /// Like [`Permit::check`], for a write that has reached the store already.
    pub(super) async fn check_after_write(&self) -> Result<(), StorageError> {
        if self.is_open().await? {
            return Ok(());
        }
        tracing::warn!(
            file = ?self.blob,
            "an upload ended while this node wrote it; in a shared store, the write may have replaced a later upload"
        );
        Err(finished())
    }

    /// Makes this the latest write of the whole file, unless it has taken its turn already. Earlier writes that are still
    /// running then fail.
    pub(super) async fn take_turn(&self) -> Result<(), StorageError> {
        if self.turn.get().is_none() {
            let turn =
                open_uploads::close_earlier(&*self.gateway.hub, &self.blob, &self.upload_id, 1).await?;
            let turn = turn.ok_or_else(finished)?;
            self.turn.get_or_init(|| turn);
        }
        Ok(())
    }

    /// Fails if a long write is known to be in vain. It continues if the hub can't say.
    pub(super) async fn check_progress(&self) -> Result<(), StorageError> {
        let latest = open_uploads::turn(&*self.gateway.hub, &self.blob, &self.upload_id).await;
        latest.map_or(Ok(()), |latest| self.check_turn(latest))
    }

    /// Makes this the current upload of the file, by a compare-and-set that ends all earlier uploads. Fails if this upload is
    /// over, another write has taken a later turn, or the device was revoked.
    pub(super) async fn claim(&self) -> Result<(), StorageError> {
        if !is_device_current(&self.gateway, &self.blob, self.auth_version).await? {
            tracing::info!(file = ?self.blob, "a write is refused: {DEVICE_REVOKED}");
            return Err(StorageError::forbidden(DEVICE_REVOKED));
        }
        self.check_turn(
            open_uploads::close_earlier(&*self.gateway.hub, &self.blob, &self.upload_id, 0).await?,
        )
    }

    fn check_turn(&self, latest: Option<u64>) -> Result<(), StorageError> {
        let latest = latest.ok_or_else(finished)?;
        if self.turn.get().is_some_and(|own| *own != latest) {
            return Err(StorageError::unavailable("a later request of this upload writes the file"));
        }
        Ok(())
    }

    async fn is_open(&self) -> Result<bool, StorageError> {
        Ok(open_uploads::turn(&*self.gateway.hub, &self.blob, &self.upload_id).await?.is_some())
    }
}

/// A signed URL stops working when its device is disabled or deleted, or gets new credentials.
pub(super) async fn is_device_current(
    gateway: &DeviceGateway,
    blob: &str,
    auth_version: Option<u64>,
) -> Result<bool, StorageError> {
    let id = device_of(blob);
    let request = Request::Get(Ask { key: DeviceKey::device(id), epoch: 0, after: 0, limit: 1 });
    let answer = gateway.hub.ask(gateway.partition_of(id), request).await;
    let device = match answer.map_err(RestError::from).and_then(|answer| Ok(answered(answer)?)) {
        Ok(answer) => answer.views.into_iter().next().map(|view| view.device),
        Err(error) if error.code() == ErrorCode::DeviceNotFound => None,
        Err(error) => return Err(StorageError::unavailable(error.text)),
    };
    Ok(device.is_some_and(|device| !device.spec.disabled && auth_version == Some(device.auth_version)))
}

pub(super) fn finished() -> StorageError {
    StorageError::forbidden(
        "the upload is finished, or a later upload has written the file: start a new upload",
    )
}
