//! How a run reaches the hub: the addresses that answer, and the check of its permissions.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use fleetline_client::rest::{Method, Request, Response, RestClient, RestError, RestOptions, json};
use fleetline_client::{Client, ErrorKind};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::error::VerifyError;
use crate::mqtt;
use crate::name::RunName;

/// How long a request of the workload may take before its outcome is unknown.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long one attempt to create or delete an object may take. The hub itself can wait 16 s for a stream.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long such attempts are repeated.
const RETRY_TIME: Duration = Duration::from_secs(60);
/// The pause after a failed request.
pub const RETRY_DELAY: Duration = Duration::from_millis(250);

/// The hub to verify.
pub struct Target {
    /// A client of the device stream, with an administrator's certificate.
    pub client: Client,
    /// The hub's name, the trusted CAs, a policy's credential, and the HTTPS address of each node or of a load balancer.
    pub rest: RestOptions,
    /// The addresses for MQTT over TLS, as `host:port`.
    pub mqtt: Vec<String>,
}

/// A [`Target`] with only the addresses that have answered.
pub struct Access {
    pub client: Client,
    pub rest: RestOptions,
    /// A client without retries for each HTTPS address.
    pub nodes: Vec<RestClient>,
    pub mqtt: Vec<String>,
    /// Counts the failed attempts of [`Access::call`], and so selects its node.
    failures: AtomicUsize,
}

impl Access {
    /// Tries each address. MQTT is tried only for a run with devices.
    pub async fn probe(
        target: Target,
        devices: bool,
        progress: &dyn Fn(&str),
    ) -> Result<Access, VerifyError> {
        let Target { client, mut rest, mqtt } = target;
        rest.retry_time = Duration::ZERO;
        let node = |address: &String| {
            let mut options = rest.clone();
            options.addresses = vec![address.clone()];
            RestClient::new(options)
        };
        let try_https = async |address: &String| {
            // Any status will do.
            let request = Request::new(Method::GET, &["hub", "streams"]);
            node(address).call_once(&request).await.map(drop).map_err(|error| error.to_string())
        };
        let try_mqtt = async |address: &String| {
            mqtt::open(&rest, address).await.map(drop).map_err(|error| error.to_string())
        };
        let (https, mqtt) = tokio::join!(answering("HTTPS", &rest.addresses, try_https, progress), async {
            if devices { answering("MQTT", &mqtt, try_mqtt, progress).await } else { Ok(Vec::new()) }
        });
        let (https, mqtt) = (https?, mqtt?);
        let nodes = https.iter().map(node).collect();
        rest.addresses = https;
        Ok(Access { client, rest, nodes, mqtt, failures: AtomicUsize::new(0) })
    }

    /// Sends a request that may be repeated, to one node after the other, until it has a definite result.
    pub async fn call(&self, request: &Request) -> Result<Response, RestError> {
        let deadline = Instant::now() + RETRY_TIME;
        loop {
            let node = &self.nodes[self.failures.load(Ordering::Relaxed) % self.nodes.len()];
            let result = within(ATTEMPT_TIMEOUT, node.call(request)).await;
            let kind = result.as_ref().err().map(RestError::kind);
            let may_pass = kind.is_some_and(|kind| kind.is_transient() || kind == ErrorKind::OutcomeUnknown);
            if !may_pass || Instant::now() >= deadline {
                return result;
            }
            self.failures.fetch_add(1, Ordering::Relaxed);
            sleep(RETRY_DELAY).await;
        }
    }

    /// Tries each kind of request on the run's objects before they exist, which changes nothing.
    pub async fn check_permissions(&self, name: RunName, devices: bool) -> Result<(), VerifyError> {
        let (stream, device) = (name.to_string(), name.twin(0));
        let mut requests =
            vec![("create and delete streams", Request::new(Method::DELETE, &["hub", "streams", &stream]))];
        if devices {
            let change = |method, root| {
                let request = Request::new(method, &[root, &device]).json(&json!({ "deviceId": device }));
                request.if_match("AA==").map_err(|error| VerifyError::setup("check the permissions", error))
            };
            requests.extend([
                ("create devices", change(Method::PUT, "devices")?),
                ("delete devices", change(Method::DELETE, "devices")?),
                ("read twins", Request::new(Method::GET, &["twins", &device])),
                ("change twins", change(Method::PATCH, "twins")?),
            ]);
        }
        for (action, request) in requests {
            match self.call(&request).await {
                Err(error) if error.kind() == ErrorKind::Forbidden => {
                    let hint = "use a policy with all permissions, such as iothubowner";
                    return Err(VerifyError::Forbidden { action, cause: error.to_string(), hint });
                }
                Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Conflict) => {
                    return Err(VerifyError::setup(format!("check the permission to {action}"), error));
                }
                _ => {}
            }
        }
        // Only an administrator gets this report.
        let nodes = self.client.admin().partitions().await;
        let nodes = nodes.map_err(|error| VerifyError::setup("list the nodes", error))?;
        let mut errors = nodes.into_iter().filter_map(|node| node.partitions.err());
        errors.find(|error| error.kind() == ErrorKind::Forbidden).map_or(Ok(()), |error| {
            let hint =
                "use a context with an administrator's certificate, such as the directory `client` of a node";
            Err(VerifyError::Forbidden { action: "administer the cluster", cause: error.to_string(), hint })
        })
    }
}

/// Limits the time of a REST call. After the limit, its outcome is unknown.
pub async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, RestError>>,
) -> Result<T, RestError> {
    timeout(limit, call).await.unwrap_or_else(|_| Err(RestError::Unknown(no_answer(limit))))
}

pub fn no_answer(limit: Duration) -> String {
    format!("no answer within {} s", limit.as_secs())
}

/// The addresses that pass `attempt`. It is an error if none does.
async fn answering(
    protocol: &str,
    addresses: &[String],
    attempt: impl AsyncFn(&String) -> Result<(), String>,
    progress: &dyn Fn(&str),
) -> Result<Vec<String>, VerifyError> {
    let results = join_all(addresses.iter().map(|address| timeout(REQUEST_TIMEOUT, attempt(address)))).await;
    let (mut answered, mut failures) = (Vec::new(), Vec::new());
    for (address, result) in addresses.iter().zip(results) {
        match result.unwrap_or_else(|_| Err(no_answer(REQUEST_TIMEOUT))) {
            Ok(()) => answered.push(address.clone()),
            Err(error) => failures.push(format!("{address} ({error})")),
        }
    }
    if answered.is_empty() {
        let option = protocol.to_lowercase();
        let cause = format!("{}\nhint: give the address with --{option} HOST:PORT", failures.join(", "));
        return Err(VerifyError::setup(format!("reach the hub with {protocol}"), cause));
    }
    failures.iter().for_each(|failure| progress(&format!("not using {protocol} at {failure}")));
    Ok(answered)
}
