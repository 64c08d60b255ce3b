//! The blobs of a job, in a container that a signed URL names. `broker/azure` builds the requests, and this module sends them.
//!
//! Each request checks that the setting `fleet` still lists the host, and the HTTP client applies the outbound address rule. The
//! URL's query is a secret, so no error contains it.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use data_encoding::BASE64;
use fleetline_azure::{
    Account, BlobClient, BlobPath, Credential, ExternalError, InvalidName, Reply, Transport,
};
use fleetline_iothub::limits::IMPORT_PIECE_BYTES_MAX;
use fleetline_outbound::{HttpClient, HttpOptions, OutboundError, Scope, Url};
use fleetline_settings::definitions::fleet::FLEET;
use http::{Response, StatusCode};

use crate::fleet::Fleet;

pub(super) const HTTP_OPTIONS: HttpOptions = HttpOptions {
    timeout: Duration::from_secs(300),
    response_bytes_max: IMPORT_PIECE_BYTES_MAX,
    idle_connections_per_host: 1,
};
const URL_BYTES_MAX: usize = 2048;
/// The pauses before a request is repeated, in seconds.
const RETRY_DELAYS: [u64; 5] = [1, 2, 4, 8, 15];

/// Why the URL of a container can't be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum UrlError {
    #[error("this is not the https:// URL of a blob container")]
    Malformed,
    #[error("the host {0} is not listed in containerHosts of the hub setting fleet")]
    HostNotListed(String),
}

/// Why a blob can't be used, for the user.
#[derive(Debug, thiserror::Error)]
#[error("the blob {name} in {container} can't be used: {cause}")]
pub(super) struct BlobError {
    name: String,
    container: String,
    cause: ExternalError,
}

/// Checks the URL of a container.
pub(super) fn check_url(fleet: &Fleet, text: &str) -> Result<Url, UrlError> {
    let is_valid = |url: &Url| matches!(url.scheme(), "http" | "https") && url.path().len() > 1;
    let url = Url::parse(text.trim()).ok().filter(|url| is_valid(url) && text.len() <= URL_BYTES_MAX);
    let url = url.ok_or(UrlError::Malformed)?;
    let bare = |host: &str| host.trim_matches(['[', ']']).to_ascii_lowercase();
    let host = bare(url.host_str().unwrap_or_default());
    if fleet.devices.settings().get(&FLEET).container_hosts.iter().any(|listed| bare(listed) == host) {
        Ok(url)
    } else {
        Err(UrlError::HostNotListed(host))
    }
}

/// A container's URL without its signature.
pub(super) fn public_url(url: &str) -> &str {
    url.split(['?', '#']).next().unwrap_or_default()
}

/// A blob of a job.
pub(super) struct Blob<'a> {
    pub(super) fleet: &'a Fleet,
    pub(super) http: &'a HttpClient,
    pub(super) container: &'a str,
    pub(super) name: &'a str,
}

impl Blob<'_> {
    /// The blob's size and ETag.
    pub(super) async fn properties(&self) -> Result<(u64, String), BlobError> {
        let target = self.target()?;
        let blob = target.client(self).properties(&target.path).await.map_err(|cause| self.error(cause))?;
        let blob = blob.filter(|blob| !blob.quoted_etag.is_empty());
        blob.and_then(|blob| Some((blob.length?, blob.quoted_etag)))
            .ok_or_else(|| self.error(unavailable("the response has no size or ETag")))
    }

    /// Reads `length` bytes, which must be at least 1, if the blob still has this ETag.
    pub(super) async fn read(&self, offset: u64, length: u64, etag: &str) -> Result<Bytes, BlobError> {
        let target = self.target()?;
        target
            .client(self)
            .read_range(&target.path, offset, length, etag)
            .await
            .map_err(|cause| self.error(cause))
    }

    /// Uploads a block, which becomes visible with [`Blob::commit`]. `series` separates the blocks of different writers.
    pub(super) async fn put_block(&self, series: u64, index: u32, body: Bytes) -> Result<(), BlobError> {
        let target = self.target()?;
        let id = block_id(series, index);
        target.client(self).put_block(&target.path, &id, body).await.map_err(|cause| self.error(cause))
    }

    /// Replaces the blob with the first `count` blocks of a series.
    pub(super) async fn commit(&self, series: u64, count: u32) -> Result<(), BlobError> {
        let target = self.target()?;
        let ids: Vec<String> = (0..count).map(|index| block_id(series, index)).collect();
        target.client(self).put_block_list(&target.path, &ids).await.map_err(|cause| self.error(cause))
    }

    fn target(&self) -> Result<Target, BlobError> {
        let mut endpoint =
            check_url(self.fleet, self.container).map_err(|error| self.error(unavailable(error)))?;
        let signature = Credential::Token(endpoint.query().unwrap_or_default().to_owned());
        endpoint.set_query(None);
        endpoint.set_fragment(None);
        let path = blob_path(self.name).map_err(|error| self.error(error.into()))?;
        Ok(Target { endpoint, signature, path })
    }

    fn error(&self, cause: ExternalError) -> BlobError {
        BlobError { name: self.name.to_owned(), container: public_url(self.container).to_owned(), cause }
    }
}

#[async_trait]
impl Transport for Blob<'_> {
    fn http_date(&self) -> String {
        fleetline_types::utc::format_http_date(self.fleet.devices.now_ms())
    }

    /// Repeats the request after a network error or a server error. Every status but success is an error.
    async fn send(&self, head: http::request::Builder, body: Bytes) -> Result<Reply, ExternalError> {
        let request = head.body(body).map_err(unavailable)?;
        let mut delays = RETRY_DELAYS.into_iter();
        loop {
            check_url(self.fleet, self.container).map_err(unavailable)?;
            let (is_transient, cause) = match self.http.send(request.clone(), Scope::Standard).await {
                Ok(response) if response.status().is_success() => return Ok(Reply(response)),
                Ok(response) => (response.status().is_server_error(), refusal(&response)),
                Err(error) => (matches!(error, OutboundError::Failed(_)), error.to_string()),
            };
            match delays.next().filter(|_| is_transient) {
                Some(seconds) => tokio::time::sleep(Duration::from_secs(seconds)).await,
                None => return Err(unavailable(cause)),
            }
        }
    }
}

/// The parts of a blob's signed URL.
struct Target {
    endpoint: Url,
    signature: Credential,
    path: BlobPath,
}

impl Target {
    fn client<'a>(&'a self, transport: &'a dyn Transport) -> BlobClient<'a> {
        let account = Account {
            endpoint: &self.endpoint,
            name: "",
            credential: &self.signature,
            is_table_service: false,
        };
        BlobClient { transport, account }
    }
}

/// The segments `.` and `..` are skipped, so `./devices.txt` is `devices.txt`.
fn blob_path(name: &str) -> Result<BlobPath, InvalidName> {
    let segments: Vec<&str> = name.split('/').filter(|segment| !matches!(*segment, "." | "..")).collect();
    BlobPath::below_endpoint(&segments.join("/"))
}

fn unavailable(cause: impl ToString) -> ExternalError {
    ExternalError::Unavailable(cause.to_string())
}

fn block_id(series: u64, index: u32) -> String {
    BASE64.encode(format!("{series:016x}{index:08x}").as_bytes())
}

fn refusal(response: &Response<Bytes>) -> String {
    let code = response.headers().get("x-ms-error-code").and_then(|code| code.to_str().ok());
    let hint = match response.status() {
        StatusCode::PRECONDITION_FAILED => ": the blob was changed during the job",
        StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED => {
            ": check the expiry and the permissions of the signed URL"
        }
        _ => "",
    };
    let code = code.map(|code| format!(" ({})", fleetline_query::shown(code))).unwrap_or_default();
    format!("the storage service answered {}{code}{hint}", response.status())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relative_name_stays_in_its_container() {
        for name in ["./a/devices.txt", "../a/./devices.txt"] {
            assert_eq!(blob_path(name).unwrap().name, "a/devices.txt");
        }
    }
}
