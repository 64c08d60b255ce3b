//! Opens S3 buckets and Azure containers.
//!
//! The endpoint, the region and the keys come from the environment (`credentials`). `http_client` provides the HTTP
//! client, and `retrying` the retries. The check at the start only reads, so a key that may not write fails at the first upload.

use std::sync::Arc;
use std::time::Duration;

use fleetline_config::ObjectPlace;
use fleetline_values::parse_bool;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as S3Key, Checksum};
use object_store::azure::{AzureConfigKey as AzureKey, MicrosoftAzureBuilder};
use object_store::client::HttpConnector;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    ClientConfigKey as ClientKey, ClientOptions, Error, ObjectStore, ObjectStoreExt, RetryConfig,
};

use super::credentials::{self, Variables};
use super::directory::PENDING;
use super::http_client::Connector;
use super::key_files;
use super::paging::Paging;
use super::retrying::{Cloud, RetryLimits, Retrying};
use crate::Store;

/// How long a store may take to answer the first request.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The name of an object that never exists. Requesting it shows whether the store accepts the credentials.
const PROBE_OBJECT: &str = "blocks/-";
const S3_FIX: &str = "set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION, and AWS_ENDPOINT_URL for a \
                      store that isn't Amazon's; the key must be allowed to read, write, list and delete";
const AZURE_FIX: &str = "set AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY, and \
                         AZURE_STORAGE_ENDPOINT for a store that isn't Azure's; the key must be allowed to \
                         read, write, list and delete";
/// The result of the first request.
#[derive(Debug, PartialEq, Eq)]
enum Probe {
    Known,
    /// The store rejects the credentials, or doesn't have the bucket.
    Refused(String),
    /// The store doesn't answer, or is temporarily unavailable.
    Silent(String),
}

impl Probe {
    /// A refusal is an error. Silence is only a warning, because the store may come back.
    fn into_warning(self) -> Result<Option<String>, String> {
        match self {
            Probe::Known => Ok(None),
            Probe::Refused(why) => Err(why),
            Probe::Silent(why) => Ok(Some(why)),
        }
    }
}

/// A bucket or container that has been opened.
pub struct CloudStore {
    /// The store.
    pub store: Store,
    /// Why the store gave no usable answer to the first request, and which variables to check.
    pub warning: Option<String>,
}

/// Opens an S3 bucket or an Azure container, and checks that it accepts the credentials. Its retries are short, because a
/// device waits for the response.
///
/// # Errors
/// If something is missing or was refused. The error says which variables to set.
pub async fn open_cloud(place: &ObjectPlace) -> Result<CloudStore, String> {
    open_cloud_with(place, RetryLimits::DEVICE).await
}

pub(super) async fn open_cloud_with(
    place: &ObjectPlace,
    retry_limits: RetryLimits,
) -> Result<CloudStore, String> {
    let (store, fix) = build_cloud(place, retry_limits)?;
    let warning = check(&store).await.into_warning().map_err(|error| format!("{error}; {fix}"))?;
    Ok(CloudStore { store, warning: warning.map(|why| format!("{why}; if this lasts, {fix}")) })
}

/// Opens a bucket or a container without sending a request. Also returns the remedy for a refusal.
pub(super) fn build_cloud(
    place: &ObjectPlace,
    retry_limits: RetryLimits,
) -> Result<(Store, &'static str), String> {
    let (store, fix) = match place {
        ObjectPlace::S3 { bucket, prefix } => (s3(environment(), bucket, prefix, retry_limits), S3_FIX),
        ObjectPlace::Azure { container, prefix } => {
            (azure(environment(), container, prefix, retry_limits), AZURE_FIX)
        }
        ObjectPlace::Data | ObjectPlace::Folder(_) => {
            return Err("name a directory, a bucket or a container".to_owned());
        }
    };
    Ok((store.map_err(|error| format!("{error}; {fix}"))?, fix))
}

fn environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

fn s3(
    vars: impl Iterator<Item = (String, String)>,
    bucket: &str,
    prefix: &str,
    retry_limits: RetryLimits,
) -> Result<Store, String> {
    let mut builder = AmazonS3Builder::new().with_client_options(client_options()).with_retry(retries());
    let environment: Variables = vars.collect();
    let settings = credentials::aws(environment.clone().into_iter())?;
    for (name, value) in &settings {
        if let Ok(key) = name.to_ascii_lowercase().parse() {
            credentials::check_value(name, value)?;
            builder = builder.with_config(key, value);
        }
    }
    let keys = key_files::aws(environment, settings);
    let has_key_files = keys.is_some();
    if let Some(keys) = keys {
        builder = builder.with_credentials(keys);
    }
    let endpoint = [S3Key::S3Endpoint, S3Key::Endpoint].iter().find_map(|key| builder.get_config_value(key));
    let allows_http = builder.get_config_value(&S3Key::Client(ClientKey::AllowHttp));
    check_endpoint("AWS", "AWS_ENDPOINT_URL", endpoint, allows_http)?;
    choose_tls_provider();
    let store = build_bucket(builder.with_bucket_name(bucket), Connector(retry_limits), retry_limits);
    let records = retry_limits.has_sweep.then(|| Path::from(prefix).join(PENDING));
    let store = store.map_err(|error| error.to_string())?.with_key_files(has_key_files).with_records(records);
    Ok(prefixed(store, prefix))
}

/// Opens the S3 bucket that `builder` describes, for the files of a route. All requests go through `http_client`, and none is
/// sent yet.
///
/// # Errors
/// When the builder's settings are invalid.
pub fn open_bucket(builder: AmazonS3Builder, connector: impl HttpConnector + Clone) -> Result<Store, Error> {
    Ok(Arc::new(build_bucket(builder, connector, RetryLimits::ROUTE)?))
}

pub(super) fn build_bucket(
    mut builder: AmazonS3Builder,
    connector: impl HttpConnector + Clone,
    retry_limits: RetryLimits,
) -> Result<Retrying, Error> {
    let is_set = |key: S3Key| builder.get_config_value(&key).is_some();
    let is_amazon = !is_set(S3Key::S3Endpoint) && !is_set(S3Key::Endpoint);
    let has_checksums = is_set(S3Key::Checksum);
    let region = builder.get_config_value(&S3Key::Region).unwrap_or_else(|| "us-east-1".to_owned());
    // Only a finished store shows the credentials that the builder has chosen.
    let credentials = builder.clone().with_http_connector(connector.clone()).build()?.credentials().clone();
    let paging = Paging {
        last_root: Arc::default(),
        inner: connector,
        credentials: credentials.clone(),
        region: region.into(),
    };
    builder = builder.with_credentials(credentials).with_http_connector(paging);
    if has_checksums {
        return Ok(Retrying::new(Arc::new(builder.build()?), None, retry_limits));
    }
    let with_checksums: Arc<dyn Cloud> =
        Arc::new(builder.clone().with_checksum_algorithm(Checksum::SHA256).build()?);
    if is_amazon {
        return Ok(Retrying::new(with_checksums, None, retry_limits));
    }
    Ok(Retrying::new(Arc::new(builder.build()?), Some(with_checksums), retry_limits))
}

fn azure(
    vars: impl Iterator<Item = (String, String)>,
    container: &str,
    prefix: &str,
    retry_limits: RetryLimits,
) -> Result<Store, String> {
    let builder = MicrosoftAzureBuilder::new().with_http_connector(Connector(retry_limits));
    azure_with(builder, vars, container, prefix, retry_limits)
}

/// Opens an Azure container with only the credentials in `connection_string`. All requests go through `http_client`, and none
/// is sent yet.
///
/// # Errors
/// When the connection string is invalid or has no credentials.
pub fn open_container(
    container: &str,
    connection_string: &str,
    connector: impl HttpConnector,
) -> Result<Store, String> {
    const VARIABLE: &str = "AZURE_STORAGE_CONNECTION_STRING";
    if fleetline_saved::value(connection_string).is_none() {
        return Err("the connection string is empty".to_owned());
    }
    let vars = [(VARIABLE, connection_string), ("AZURE_ALLOW_HTTP", "true")];
    let vars = vars.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
    let builder = MicrosoftAzureBuilder::new().with_http_connector(connector);
    azure_with(builder, vars, container, "", RetryLimits::ROUTE)
        .map_err(|error| error.replace(VARIABLE, "the connection string"))
}

fn azure_with(
    builder: MicrosoftAzureBuilder,
    vars: impl Iterator<Item = (String, String)>,
    container: &str,
    prefix: &str,
    retry_limits: RetryLimits,
) -> Result<Store, String> {
    let environment: Variables = vars.collect();
    let settings = credentials::azure(environment.clone().into_iter())?;
    let builder = builder.with_client_options(client_options()).with_retry(retries());
    let mut builder = credentials::configure_azure(builder, &settings)?;
    let endpoint = builder.get_config_value(&AzureKey::Endpoint);
    if let Some(endpoint) = &endpoint {
        // The library would keep an empty segment after a trailing slash.
        builder = builder.with_endpoint(endpoint.trim_end_matches('/').to_owned());
    }
    let allows_http = builder.get_config_value(&AzureKey::Client(ClientKey::AllowHttp));
    check_endpoint("AZURE", "AZURE_STORAGE_ENDPOINT", endpoint, allows_http)?;
    choose_tls_provider();
    let keys = key_files::azure(environment, settings);
    let has_key_files = keys.is_some();
    if let Some(keys) = keys {
        builder = builder.with_credentials(keys);
    }
    let store = builder.with_container_name(container).build().map_err(|error| error.to_string())?;
    let store = Retrying::new(Arc::new(store), None, retry_limits);
    Ok(prefixed(store.with_key_files(has_key_files), prefix))
}

/// A request may take any time while it makes progress, unless `AWS_TIMEOUT` or `AZURE_TIMEOUT` is set.
fn client_options() -> ClientOptions {
    ClientOptions::new().with_timeout_disabled()
}

/// The library's own retries. They must end before a waiting device times out.
fn retries() -> RetryConfig {
    RetryConfig { max_retries: 5, retry_timeout: Duration::from_secs(20), ..RetryConfig::default() }
}

fn prefixed(store: impl ObjectStore, prefix: &str) -> Store {
    if prefix.is_empty() { Arc::new(store) } else { Arc::new(PrefixStore::new(store, Path::from(prefix))) }
}

/// Validates the endpoint. The store's client would only fail at the first request, without naming the variable.
fn check_endpoint(
    family: &str,
    name: &str,
    endpoint: Option<String>,
    allows_http: Option<String>,
) -> Result<(), String> {
    let Some(endpoint) = endpoint else {
        return Ok(());
    };
    match endpoint.split_once("://") {
        Some(("https", host)) if !host.is_empty() => Ok(()),
        Some(("http", host)) if !host.is_empty() => {
            if allows_http.is_some_and(|text| parse_bool(&text).unwrap_or(false)) {
                Ok(())
            } else {
                Err(format!("{name} = {endpoint}: an endpoint without TLS needs {family}_ALLOW_HTTP=true"))
            }
        }
        _ => Err(format!("{name} = {endpoint}: must start with https:// or http://")),
    }
}

/// `main` has already done this, but a program that embeds a node may not have.
fn choose_tls_provider() {
    if rustls::crypto::CryptoProvider::get_default().is_none()
        && fleetline_crypto::provider().install_default().is_err()
    {
        tracing::debug!("a TLS provider is already installed");
    }
}

/// Checks that the store answers, and accepts the credentials. The error can quote the store's response.
pub(super) async fn probe(store: &Store) -> Result<(), String> {
    check(store).await.into_warning()?.map_or(Ok(()), Err)
}

/// Requests an object that doesn't exist.
async fn check(store: &Store) -> Probe {
    match tokio::time::timeout(PROBE_TIMEOUT, store.get(&Path::from(PROBE_OBJECT))).await {
        Ok(answer) => finding(answer.err()),
        Err(_) => Probe::Silent(format!("no answer within {} s", PROBE_TIMEOUT.as_secs())),
    }
}

fn finding(error: Option<Error>) -> Probe {
    let Some(error) = error else {
        return Probe::Silent(
            "the endpoint returned an object that can't exist, so it may not be an object store".into(),
        );
    };
    let text = with_cause(&error);
    // Both kinds of store answer 404 for a file and for its container; the body tells them apart.
    let says = |codes: [&str; 2]| codes.iter().any(|code| text.contains(code));
    match error {
        Error::NotFound { .. } if says(["NoSuchBucket", "ContainerNotFound"]) => {
            Probe::Refused("there is no such bucket or container, create it first".to_owned())
        }
        Error::NotFound { .. } if says(["NoSuchKey", "BlobNotFound"]) => Probe::Known,
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => {
            Probe::Refused(format!("the store refuses the keys: {text}"))
        }
        _ => Probe::Silent(text),
    }
}

/// An error with its root cause, which the wrapping errors don't always include.
pub(super) fn with_cause(error: &dyn std::error::Error) -> String {
    let text = error.to_string();
    let causes = std::iter::successors(error.source(), |error| error.source());
    match causes.last().map(ToString::to_string) {
        Some(cause) if !text.contains(&cause) => format!("{text}: {cause}"),
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    fn vars(pairs: &[(&str, &str)]) -> std::vec::IntoIter<(String, String)> {
        let owned = pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        owned.collect::<Vec<_>>().into_iter()
    }

    /// A mock store that sends one response. Returns its address, and the headers of the request that it received.
    async fn double(status: &'static str, body: &'static str) -> (String, tokio::task::JoinHandle<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let served = tokio::spawn(async move {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(socket.read_u8().await.unwrap());
            }
            let answer = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            socket.write_all(answer.as_bytes()).await.unwrap();
            socket.flush().await.unwrap();
            String::from_utf8(head).unwrap().to_ascii_lowercase()
        });
        (address, served)
    }

    fn s3_at(address: &str, prefix: &str) -> Store {
        let set = vars(&[
            ("AWS_ACCESS_KEY_ID", "fleet-key"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
            ("AWS_REGION", "eu-north-1"),
            ("AWS_ENDPOINT_URL", address),
            ("AWS_ALLOW_HTTP", "true"),
        ]);
        s3(set, "fleet", prefix, RetryLimits::DEVICE).unwrap()
    }

    fn azure_at(address: &str) -> Store {
        let set = vars(&[
            ("AZURE_STORAGE_ACCOUNT_NAME", "account"),
            ("AZURE_STORAGE_ACCOUNT_KEY", "c2VjcmV0"),
            ("AZURE_STORAGE_ENDPOINT", address),
            ("AZURE_ALLOW_HTTP", "true"),
        ]);
        azure(set, "files", "hub", RetryLimits::DEVICE).unwrap()
    }

    /// Probes a mock S3 store that sends this response.
    async fn asked(status: &'static str, body: &'static str) -> Probe {
        let (address, served) = double(status, body).await;
        let finding = check(&s3_at(&address, "")).await;
        served.await.unwrap();
        finding
    }

    /// The request goes to the bucket and prefix, signed with the key of the environment, for its region.
    #[tokio::test]
    async fn environment_decides_where_and_who() {
        let (address, served) = double("404 Not Found", "<Error><Code>NoSuchKey</Code></Error>").await;
        assert_eq!(check(&s3_at(&address, "hub-1/files")).await, Probe::Known);
        let head = served.await.unwrap();
        assert!(head.starts_with("get /fleet/hub-1/files/blocks/- http/1.1"), "{head}");
        assert!(head.contains("credential=fleet-key/") && head.contains("/eu-north-1/s3/"), "{head}");

        let (address, served) = double("404 Not Found", "<Error><Code>BlobNotFound</Code></Error>").await;
        assert_eq!(check(&azure_at(&address)).await, Probe::Known);
        let head = served.await.unwrap();
        assert!(head.starts_with("get /files/hub/blocks/- http/1.1"), "{head}");
        assert!(head.contains("authorization: sharedkey account:"), "{head}");
    }

    #[tokio::test]
    async fn an_endpoint_may_end_with_a_slash() {
        let (address, served) = double("404 Not Found", "<Error><Code>BlobNotFound</Code></Error>").await;
        assert_eq!(check(&azure_at(&format!("{address}/account/"))).await, Probe::Known);
        let head = served.await.unwrap();
        assert!(head.starts_with("get /account/files/hub/blocks/- "), "{head}");
    }

    /// A key from `echo | base64` ends with a line break. Objects are deleted by a request that every store knows.
    #[tokio::test]
    async fn keys_are_trimmed_and_deletes_are_plain() {
        let (address, served) = double("204 No Content", "").await;
        let set = vars(&[
            ("AWS_ACCESS_KEY_ID", "fleet-key\n"),
            ("AWS_SECRET_ACCESS_KEY", "secret\n"),
            ("AWS_ENDPOINT_URL", &address),
            ("AWS_ALLOW_HTTP", "true\n"),
        ]);
        s3(set, "fleet", "", RetryLimits::DEVICE).unwrap().delete(&Path::from("file")).await.unwrap();
        let head = served.await.unwrap();
        assert!(
            head.starts_with("delete /fleet/file http/1.1") && head.contains("credential=fleet-key/"),
            "{head}"
        );
    }

    /// A missing bucket and rejected keys are distinguished from a missing file.
    #[tokio::test]
    async fn refusals() {
        let refused = |finding: Probe| match finding {
            Probe::Refused(why) => why,
            other => panic!("{other:?}"),
        };
        let missing = asked("404 Not Found", "<Error><Code>NoSuchBucket</Code></Error>").await;
        assert!(refused(missing).contains("create it first"));
        let stranger = asked("403 Forbidden", "<Error><Code>InvalidAccessKeyId</Code></Error>").await;
        assert!(refused(stranger).contains("InvalidAccessKeyId"));
        assert!(refused(asked("401 Unauthorized", "who?").await).contains("keys"));

        let (address, served) =
            double("404 Not Found", "<Error><Code>ContainerNotFound</Code></Error>").await;
        assert!(refused(check(&azure_at(&address)).await).contains("create it first"));
        served.await.unwrap();
    }

    /// Only a rejection keeps a new node from starting.
    #[tokio::test]
    async fn a_silent_store_stops_nothing() {
        let moved = asked("301 Moved Permanently", "<Error><Code>PermanentRedirect</Code></Error>").await;
        assert!(matches!(&moved, Probe::Silent(why) if why.contains("region")), "{moved:?}");
        let stranger = asked("404 Not Found", "<html>no such page</html>").await;
        assert!(matches!(&stranger, Probe::Silent(why) if why.contains("no such page")), "{stranger:?}");
        let page = asked("200 OK\r\netag: a\r\nlast-modified: Tue, 24 Nov 2026 14:00:00 GMT", "hello").await;
        assert!(matches!(&page, Probe::Silent(why) if why.contains("not be an object store")), "{page:?}");
        let closed = s3_at(
            &{
                let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
                format!("http://{}", listener.local_addr().unwrap())
            },
            "",
        );
        let closed = check(&closed).await;
        assert!(matches!(&closed, Probe::Silent(why) if why.contains("refused")), "{closed:?}");
        assert!(moved.into_warning().unwrap().is_some());
        assert!(Probe::Refused("no".to_owned()).into_warning().is_err());
    }

    /// Missing variables are reported before the first request.
    #[test]
    fn incomplete_environments() {
        let id = ("AWS_ACCESS_KEY_ID", "key");
        let secret = ("AWS_SECRET_ACCESS_KEY", "secret");
        for (set, hint) in [
            (vec![id], "SecretAccessKey"),
            (vec![secret], "AccessKeyId"),
            (vec![id, secret, ("AWS_ENDPOINT_URL", "minio:9000")], "AWS_ENDPOINT_URL = minio:9000"),
            (vec![id, secret, ("AWS_ENDPOINT_URL", "https://")], "AWS_ENDPOINT_URL"),
            (vec![id, secret, ("AWS_ENDPOINT", "http://minio:9000")], "AWS_ALLOW_HTTP=true"),
            (vec![id, secret, ("AWS_ALLOW_HTTP", "perhaps")], "perhaps"),
        ] {
            let error = s3(vars(&set), "fleet", "", RetryLimits::DEVICE).unwrap_err();
            assert!(error.contains(hint), "{set:?}: {error}");
        }
        s3(
            vars(&[id, secret, ("AWS_ENDPOINT_URL_S3", "https://minio:9000")]),
            "fleet",
            "",
            RetryLimits::DEVICE,
        )
        .unwrap();
        for (set, hint) in [
            (vec![], "Account"),
            (
                vec![("AZURE_STORAGE_ACCOUNT_NAME", "a"), ("AZURE_STORAGE_ENDPOINT", "http://azurite")],
                "AZURE_ALLOW_HTTP=true",
            ),
        ] {
            let error = azure(vars(&set), "files", "", RetryLimits::DEVICE).unwrap_err();
            assert!(error.contains(hint), "{set:?}: {error}");
        }
    }
}
