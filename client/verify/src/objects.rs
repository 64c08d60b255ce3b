//! Creates and removes the stream and the devices of a run. The consumer group goes with the stream.
//!
//! Invariant: the stream is created first and removed last, so the list of streams shows every run that has left something.

use fleetline_client::ErrorKind;
use fleetline_client::rest::{Authentication, HeaderName, Identity, Method, Request, RestError, json};
use fleetline_types::confirmation::{DISCARD, HEADER};

use crate::access::Access;
use crate::checks::WINDOW;
use crate::error::VerifyError;
use crate::event::PARTITIONS;
use crate::name::RunName;

/// The stream has its own retention, because that of the hub may be shorter than the run. Only the size takes effect.
const RETENTION_MS: u64 = 10 * 365 * 24 * 3600 * 1000;
/// A record, its batch and a checkpoint take far less than 2 KiB of the log.
const RETENTION_BYTES: u64 = WINDOW * 2048;

/// Creates the stream, and the devices if there is a key for them.
pub async fn create(access: &Access, name: RunName, device_key: Option<&str>) -> Result<(), VerifyError> {
    let stream =
        json!({ "partitions": PARTITIONS, "retentionMs": RETENTION_MS, "retentionBytes": RETENTION_BYTES });
    let request = Request::new(Method::PUT, &["hub", "streams", &name.to_string()]).json(&stream);
    access
        .call(&request)
        .await
        .map_err(|error| VerifyError::setup(format!("create the stream {name}"), error))?;
    let Some(key) = device_key else { return Ok(()) };
    for id in name.all_devices() {
        let identity = Identity::new(&id, Authentication::Key(Some(key.to_owned())));
        match access.call(&Request::new(Method::PUT, &["devices", &id]).json(identity.json())).await {
            // A conflict comes from an earlier attempt whose response was lost.
            Err(error) if error.kind() != ErrorKind::Conflict => {
                return Err(VerifyError::setup(format!("create the device {id}"), error));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Removes those objects of a run that exist.
pub async fn remove(access: &Access, name: RunName, devices: bool) -> Result<(), RestError> {
    for id in name.all_devices().filter(|_| devices) {
        delete(access, &["devices", &id]).await?;
    }
    delete(access, &["hub", "streams", &name.to_string()]).await
}

async fn delete(access: &Access, path: &[&str]) -> Result<(), RestError> {
    let request = Request::new(Method::DELETE, path).header(HeaderName::from_static(HEADER), DISCARD)?;
    match access.call(&request.if_match("*")?).await {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
