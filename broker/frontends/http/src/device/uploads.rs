//! The device's side of a file upload: it requests a signed URL, uploads the file there (`crate::uploaded_files`), and reports the
//! result.
//!
//! The correlation ID contains the file's name, so finishing an upload needs no lookup. The leader checks that an upload was
//! started with this ID. The rest of the ID is random, so it repeats neither for a re-created device nor after a restore.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use fleetline_devices::{
    BeginUpload, DeviceKey, EventRow, FinishUpload, Op, SystemPropertyRow, UploadRow, endpoints,
};
use fleetline_hub::http::rest::RestError;
use fleetline_iothub::bag::{SystemProperty, format_time};
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::from_object;
use fleetline_iothub::time::format_offset_time;
use fleetline_types::percent;
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use super::change;
use crate::call::Call;
use crate::errors;
use crate::reply::{self, Answer};
use crate::uploaded_files::{CONTAINER, ObjectFront, open_uploads, signed_url};

/// How long an upload may take.
const UPLOAD_MS: u64 = 60 * 60 * 1000;

/// Bytes of a file's name, including the device ID. In Base64, it must fit the registry's limit for a correlation ID.
const BLOB_BYTES_MAX: usize = 700;

/// Starts the ID of an upload. Uploads that release 0.3.0 has started have no such ID, and can only be finished.
const UPLOAD_ID_PREFIX: char = 'u';

/// Bytes of a body of these requests.
const BODY_MAX: usize = 16 << 10;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BeginBody {
    blob_name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct FinishBody {
    #[serde(default)]
    correlation_id: Option<String>,
    is_success: bool,
}

fn objects(call: &Call) -> Result<&ObjectFront, RestError> {
    let text = "this hub has no storage for uploaded files";
    let missing = || RestError::coded(ErrorCode::DefaultStorageEndpointNotConfigured, text);
    call.context.objects.as_deref().ok_or_else(missing)
}

/// Starts an upload, and returns its signed URL.
pub(super) async fn begin(call: &mut Call) -> Answer {
    objects(call)?;
    let key = &call.identity();
    let verified = call.verified.clone();
    let body = call.read_json(BODY_MAX).await?;
    let body: BeginBody = from_object(&body).map_err(|error| errors::malformed("request", &error))?;
    let blob = blob_name(key, &body.blob_name)?;
    let upload_id = format!("{UPLOAD_ID_PREFIX}{}", call.guid());
    let correlation_id = format!("{upload_id}.{}", URL_SAFE_NO_PAD.encode(&blob));
    let expires_ms = call.hub().now_ms() + UPLOAD_MS;
    let expiry_secs = call.now_secs() + UPLOAD_MS / 1000;
    let token = signed_url::token(&call.settings, &blob, expiry_secs, verified.auth_version, &upload_id)?;
    let begin = |auth_version| {
        let correlation_id = correlation_id.clone();
        let blob = blob.clone();
        let upload = UploadRow { correlation_id, blob, started_ms: 0, expires_ms };
        Op::BeginUpload(BeginUpload { key: key.clone(), auth_version, upload })
    };
    let replaced = change(call, key, verified, begin).await.map_err(too_many)?.upload;
    if let Some(id) = replaced.as_ref().and_then(|upload| upload_id_of(&upload.correlation_id)) {
        open_uploads::close(&**call.hub(), &blob, id).await?;
    }
    open_uploads::open(&**call.hub(), &blob, &upload_id, expires_ms).await?;
    reply::json(&json!({
        "correlationId": correlation_id,
        "hostName": call.host(),
        "containerName": CONTAINER,
        "blobName": blob,
        "sasToken": token,
    }))
}

/// The registry has one error code for all its limits. Here, the limit is the number of active uploads.
fn too_many(error: RestError) -> RestError {
    match error.code() {
        ErrorCode::IotHubQuotaExceeded => {
            RestError::coded(ErrorCode::DeviceMaximumActiveFileUploadLimitExceeded, error.text)
        }
        _ => error,
    }
}

/// `{device}/{requested}`. Programs often give the file's local path, so backslashes become slashes, and empty and `.` segments
/// are dropped.
fn blob_name(key: &DeviceKey, requested: &str) -> Result<String, RestError> {
    let mut parts: Vec<&str> = requested.split(['/', '\\']).collect();
    let is_nothing = |part: &&str| matches!(*part, "" | ".");
    if parts.last().is_some_and(is_nothing) || parts.contains(&"..") || requested.contains(char::is_control) {
        let text = "blobName must end in the name of a file, and contain neither `..` nor control characters";
        return Err(RestError::invalid(text));
    }
    parts.retain(|part| !is_nothing(part));
    let blob = format!("{}/{}", key.device, parts.join("/"));
    if blob.len() > BLOB_BYTES_MAX {
        Err(RestError::invalid(format!(
            "blobName is {} bytes with its device, at most {BLOB_BYTES_MAX} are allowed",
            blob.len()
        )))
    } else {
        Ok(blob)
    }
}

/// Finishes an upload. A successful upload produces a file notification.
pub(super) async fn finish(call: &mut Call) -> Answer {
    let key = &call.identity();
    let id = call.params.find("id").map(str::to_owned);
    let verified = call.verified.clone();
    let body = call.read_json(BODY_MAX).await?;
    let body: FinishBody = from_object(&body).map_err(|error| errors::malformed("request", &error))?;
    // Node's SDK always puts the ID into the path, and .NET's does so on failure. Both places are accepted.
    let unknown = || RestError::coded(ErrorCode::InvalidFileUploadCorrelationId, "no such upload");
    let id = id.or(body.correlation_id).filter(|id| !id.is_empty()).ok_or_else(unknown)?;
    let blob =
        blob_of(&id).filter(|blob| blob.starts_with(&format!("{}/", key.device))).ok_or_else(unknown)?;
    if body.is_success {
        event(call, key, &blob).await?;
    }
    // Close the upload first, so that the notification describes the final file.
    if let Some(upload_id) = upload_id_of(&id) {
        open_uploads::close(&**call.hub(), &blob, upload_id).await?;
    }
    let event = if body.is_success { event(call, key, &blob).await? } else { EventRow::default() };
    let finish = |auth_version| {
        let key = key.clone();
        let correlation_id = id.clone();
        let event = event.clone();
        Op::FinishUpload(FinishUpload { key, auth_version, correlation_id, event })
    };
    change(call, key, verified, finish).await?;
    // Blocks belong to the file, as in Blob Storage, so another upload of it may still need them.
    if let Some(objects) = &call.context.objects
        && !open_uploads::is_any_open(&**call.hub(), &blob).await.unwrap_or(true)
    {
        objects.forget_blocks_in_cluster(&blob).await;
    }
    Ok(reply::empty(StatusCode::NO_CONTENT))
}

/// The upload's ID in a correlation ID.
fn upload_id_of(correlation_id: &str) -> Option<&str> {
    correlation_id.split('.').next().filter(|id| id.starts_with(UPLOAD_ID_PREFIX))
}

/// The file's name in a correlation id.
fn blob_of(id: &str) -> Option<String> {
    let (_, name) = id.split_once('.')?;
    String::from_utf8(URL_SAFE_NO_PAD.decode(name).ok()?).ok()
}

/// The notification for an uploaded file.
async fn event(call: &Call, key: &DeviceKey, blob: &str) -> Result<EventRow, RestError> {
    let missing = || {
        let text = "the upload was reported as successful, but the file does not exist";
        RestError::coded(ErrorCode::InvalidFileUploadCompletionStatus, text)
    };
    let found = objects(call)?.find_in_cluster(blob).await?.ok_or_else(missing)?;
    let now_ms = call.hub().now_ms();
    let body = json!({
        "deviceId": key.device,
        "blobUri": format!("{}://{}/{CONTAINER}/{}", call.scheme, call.host(), encode_path(blob)),
        "blobName": blob,
        "lastUpdatedTime": format_offset_time(found.modified_ms),
        "blobSizeInBytes": found.size,
        "enqueuedTimeUtc": format_time(now_ms),
    });
    let system = [
        (SystemProperty::ConnectionDeviceId, key.device.as_str()),
        (SystemProperty::MessageSource, "fileNotifications"),
        (SystemProperty::ContentType, "application/json"),
        (SystemProperty::ContentEncoding, "utf-8"),
    ];
    let row = |(property, value): (SystemProperty, &str)| SystemPropertyRow {
        id: property.number().into(),
        value: value.to_owned(),
    };
    Ok(EventRow {
        device: key.device.clone(),
        time_ms: now_ms,
        system: system.into_iter().map(row).collect(),
        properties: Vec::new(),
        body: body.to_string().into(),
        endpoints: endpoints::EVENTS,
    })
}

/// Percent-encodes everything but unreserved characters (RFC 3986 §2.3) and slashes.
fn encode_path(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for (at, part) in text.split('/').enumerate() {
        if at > 0 {
            out.push('/');
        }
        percent::encode_into(&mut out, part);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A name cannot leave its device's directory.
    #[test]
    fn names() {
        let key = DeviceKey::device("d");
        assert_eq!(blob_name(&key, "a/b c.txt").as_deref(), Ok("d/a/b c.txt"));
        for (path, blob) in [("/tmp/x", "d/tmp/x"), (r"C:\data\x", "d/C:/data/x"), ("./a//x", "d/a/x")] {
            assert_eq!(blob_name(&key, path).as_deref(), Ok(blob));
        }
        for bad in ["", "/", "a/", "..", "a/../../e", r"..\e\x", ".", "a\nb", &"x".repeat(700)] {
            assert!(blob_name(&key, bad).is_err(), "{bad}");
        }
        assert_eq!(blob_of(&format!("guid.{}", URL_SAFE_NO_PAD.encode("d/a"))).as_deref(), Some("d/a"));
        assert_eq!(encode_path("a b/ü%+"), "a%20b/%C3%BC%25%2B");
        assert_eq!((blob_of("guid"), blob_of("g.!")), (None, None));
    }
}
