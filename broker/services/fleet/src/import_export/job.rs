//! The stored form of an import or export job, its request, and its JSON for service SDKs.

use fleetline_hub::http::rest::RestError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::{Timestamp, from_object};
use fleetline_runtime::codec::Codec;
use fleetline_runtime::documents::Table;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::container::{check_url, public_url};
use super::import::Counts;
use super::parse::Notes;
use crate::fleet::Fleet;

/// The jobs, by ID.
pub(crate) const JOBS: Table<Job> = Table::new("fleet/transfer/", Codec::json());

const DEVICES_BLOB: &str = "devices.txt";
const ERRORS_BLOB: &str = "importErrors.log";
const BLOB_NAME_BYTES_MAX: usize = 1024;

/// The states of a job, with Azure's names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Status {
    Enqueued,
    Running,
    Completed,
    Failed,
    Cancelled,
}

/// A blob in a container. The container's URL loses its signature when the job ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Location {
    pub(super) container: String,
    pub(super) name: String,
}

/// An import reads its file once for each phase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Phase {
    #[default]
    Check,
    Devices,
    Modules,
}

/// Where an import continues, and what it has done so far.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Progress {
    pub(super) phase: Phase,
    /// The bytes and the lines that the phase has completed.
    pub(super) offset: u64,
    pub(super) lines: u64,
    /// The file's size and ETag. The ETag is empty before the job has started.
    pub(super) size: u64,
    pub(super) etag: String,
    pub(super) has_modules: bool,
    /// The blocks of the error log that are uploaded, and the lines in them.
    pub(super) log_blocks: u32,
    pub(super) errors: u64,
    /// The first invalid line, for the reason of the failure.
    pub(super) first_invalid: Option<String>,
    pub(super) counts: Counts,
    pub(super) notes: Notes,
}

/// An import or export job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Job {
    /// The number of its pass.
    pub(super) number: u64,
    pub(super) era: u32,
    /// The file of an import. An export has none.
    pub(super) input: Option<Location>,
    /// The file of an export, or the error log of an import.
    pub(super) output: Location,
    pub(super) exclude_keys: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) allow_short_keys: bool,
    pub(super) created_ms: u64,
    pub(super) ended_ms: Option<u64>,
    pub(super) status: Status,
    /// The job's steps are being stopped. It is cancelled when all partitions have confirmed that.
    pub(super) is_cancelling: bool,
    pub(super) failure: Option<String>,
    pub(super) percent: u8,
    pub(super) progress: Progress,
}

/// Azure's `JobProperties`, as far as a request sets them. `allowShortKeys` is an addition.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Request {
    #[serde(rename = "type")]
    kind: Option<String>,
    input_blob_container_uri: Option<String>,
    input_blob_name: Option<String>,
    output_blob_container_uri: Option<String>,
    output_blob_name: Option<String>,
    exclude_keys_in_export: Option<bool>,
    storage_authentication_type: Option<String>,
    include_configurations: Option<bool>,
    allow_short_keys: Option<bool>,
}

impl Job {
    /// A new job from the body of a request.
    pub(super) fn requested(fleet: &Fleet, body: &[u8]) -> Result<Job, RestError> {
        let request: Request = from_object(body).map_err(|error| {
            RestError::coded(ErrorCode::IotHubFormatError, format!("the job can't be read: {error}"))
        })?;
        let is_import = match request.kind.unwrap_or_default().to_ascii_lowercase().as_str() {
            "import" => true,
            "export" => false,
            _ => return Err(RestError::invalid("type must be import or export")),
        };
        if request.storage_authentication_type.is_some_and(|kind| kind.eq_ignore_ascii_case("identityBased"))
        {
            return Err(RestError::invalid(
                "managed identities are not supported: use the signed URL of a container",
            ));
        }
        if request.include_configurations == Some(true) {
            return Err(RestError::invalid(
                "includeConfigurations is not supported: use the configurations API",
            ));
        }
        let allow_short_keys = request.allow_short_keys.unwrap_or_default();
        let input = || {
            location(fleet, "input", request.input_blob_container_uri, request.input_blob_name, DEVICES_BLOB)
        };
        let input = is_import.then(input).transpose()?;
        let default_name = if is_import { ERRORS_BLOB } else { DEVICES_BLOB };
        // As in Azure IoT Hub, the name of the error log is fixed. So an import can't overwrite its own file by mistake.
        let name = request.output_blob_name.filter(|_| !is_import);
        Ok(Job {
            number: fleet.new_number(),
            era: fleet.era(),
            input,
            output: location(fleet, "output", request.output_blob_container_uri, name, default_name)?,
            exclude_keys: request.exclude_keys_in_export.unwrap_or_default(),
            allow_short_keys,
            created_ms: fleet.now_ms(),
            ended_ms: None,
            status: Status::Enqueued,
            is_cancelling: false,
            failure: None,
            percent: 0,
            progress: Progress::default(),
        })
    }

    pub(super) fn is_finished(&self) -> bool {
        self.ended_ms.is_some()
    }

    /// The job after its end.
    pub(super) fn ended(&self, status: Status, failure: Option<String>, now_ms: u64) -> Job {
        let percent = if status == Status::Completed { 100 } else { self.percent };
        let mut job = Job { status, failure, percent, ended_ms: Some(now_ms), ..self.clone() };
        for location in job.input.iter_mut().chain([&mut job.output]) {
            location.container = public_url(&location.container).to_owned();
        }
        job
    }

    /// Azure's `JobProperties`. `importResult` is an addition.
    pub(super) fn to_json(&self, id: &str) -> Value {
        let mut job = json!({
            "jobId": id,
            "type": "export",
            "status": self.status,
            "progress": self.percent,
            "startTimeUtc": Timestamp::from_ms(self.created_ms),
            "outputBlobContainerUri": public_url(&self.output.container),
            "outputBlobName": self.output.name,
            "excludeKeysInExport": self.exclude_keys,
            "storageAuthenticationType": "keyBased",
        });
        if let Some(ended_ms) = self.ended_ms {
            job["endTimeUtc"] = json!(Timestamp::from_ms(ended_ms));
        }
        if let Some(failure) = &self.failure {
            job["failureReason"] = json!(failure);
        }
        if let Some(input) = &self.input {
            job["type"] = json!("import");
            job["inputBlobContainerUri"] = json!(public_url(&input.container));
            job["inputBlobName"] = json!(input.name);
            job["importResult"] = json!(self.progress.counts);
            job["importResult"]["errors"] = json!(self.progress.errors);
            job["importResult"]["notes"] = json!(self.progress.notes);
        }
        job
    }
}

fn location(
    fleet: &Fleet,
    side: &str,
    container: Option<String>,
    name: Option<String>,
    default_name: &str,
) -> Result<Location, RestError> {
    let container = check_url(fleet, &container.unwrap_or_default()).map_err(|error| {
        RestError::coded(ErrorCode::BlobContainerValidationError, format!("{side}BlobContainerUri: {error}"))
    })?;
    let name = name.filter(|name| !name.is_empty()).unwrap_or_else(|| default_name.to_owned());
    if name.len() > BLOB_NAME_BYTES_MAX || name.contains(char::is_control) {
        return Err(RestError::invalid(format!("{side}BlobName is too long, or has a control character")));
    }
    Ok(Location { container: container.into(), name })
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED: &str = concat!(
        r#"{"number":7,"era":1,"input":{"container":"https://h/in?sig=s","name":"devices.txt"},"#,
        r#""output":{"container":"https://h/out?sig=s","name":"importErrors.log"},"excludeKeys":false,"createdMs":5,"#,
        r#""endedMs":null,"status":"running","isCancelling":false,"failure":null,"percent":40,"progress":{"phase":"devices","#,
        r#""offset":10,"lines":1,"size":30,"etag":"e","hasModules":true,"logBlocks":1,"errors":2,"firstInvalid":null,"#,
        r#""counts":{"created":3,"updated":4,"deleted":5},"notes":{"n":{"count":6,"line":1}}}}"#,
    );

    #[test]
    fn the_stored_form_is_pinned() {
        let job: Job = serde_json::from_str(STORED).unwrap();
        assert_eq!(serde_json::to_string(&job).unwrap(), STORED);
        let stored = STORED.replace(r#""createdMs""#, r#""allowShortKeys":true,"createdMs""#);
        assert_eq!(serde_json::to_string(&Job { allow_short_keys: true, ..job }).unwrap(), stored);
    }

    #[test]
    fn a_signature_is_never_shown_and_is_forgotten_at_the_end() {
        let job: Job = serde_json::from_str(STORED).unwrap();
        assert!(!job.to_json("j").to_string().contains("sig="));
        assert!(!serde_json::to_string(&job.ended(Status::Failed, None, 9)).unwrap().contains("sig="));
    }
}
