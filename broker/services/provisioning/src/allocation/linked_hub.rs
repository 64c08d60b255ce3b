//! The identities of a linked hub, through its service API.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_dps::enrollment::InitialTwin;
use fleetline_dps::{DpsCode, DpsError};
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::provisioning::HANDOVER_PROBE;
use fleetline_iothub::connection_string::ConnectionString;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::model::{Device, ExportImportDevice, Module, twin_etag};
use fleetline_iothub::sas::{SasKey, generate_token};
use fleetline_runtime::outbound::HttpClient;
use fleetline_settings::definitions::linked_hubs::LinkedHub;
use fleetline_types::cause::{CAUSE_HEADER, Cause};
use fleetline_types::percent::encode_into;
use http::{Method, Request, Response, StatusCode, header};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::outbound::{Destination, Outbound};
use super::registry::{Registry, Twin};
use super::steps::{self, STEP_BYTES_MAX, Step, StepKind, StepReply};
use super::{conflict, try_again};

const TIMEOUT: Duration = Duration::from_secs(10);
const TOKEN_LIFETIME_SECS: u64 = 3600;
/// The characters of a hub's error that are passed on.
const ERROR_TEXT_MAX: usize = 200;
/// The errors of a bulk request that mean a concurrent change.
const CONFLICTS: [ErrorCode; 4] = [
    ErrorCode::DeviceAlreadyExists,
    ErrorCode::DeviceNotFound,
    ErrorCode::PreconditionFailed,
    ErrorCode::DeviceLocked,
];
const STEPS_PATH: &str = "hub/provisioning/moves";

pub(crate) struct LinkedRegistry {
    outbound: Arc<Outbound>,
    client: HttpClient,
    hub: LinkedHub,
}

impl LinkedRegistry {
    pub(crate) fn new(outbound: Arc<Outbound>, hub: &LinkedHub) -> LinkedRegistry {
        let client = outbound.client(TIMEOUT, STEP_BYTES_MAX);
        let client = if hub.authority.is_empty() { client } else { client.trusting(&hub.authority) };
        LinkedRegistry { outbound, client, hub: hub.clone() }
    }

    fn destination(&self) -> Destination<'_> {
        Destination::LinkedHub(&self.hub.host)
    }

    /// `None` if the connection string is missing or can't be used.
    fn request(&self, method: Method, path: &str, body: Option<Value>) -> Option<Request<Bytes>> {
        let parsed = ConnectionString::parse(&self.hub.connection_string).ok()?;
        let key = SasKey::from_base64(&parsed.shared_access_key?).ok()?;
        let expiry = self.outbound.now_ms() / 1000 + TOKEN_LIFETIME_SECS;
        let token = generate_token(&parsed.host_name, &key, expiry, parsed.shared_access_key_name.as_deref());
        let mut request = Request::builder()
            .uri(format!("https://{}/{path}?api-version=2021-04-12", parsed.host_name))
            .header(header::AUTHORIZATION, token)
            .header(header::CONTENT_TYPE, "application/json");
        if method == Method::PUT {
            let etag = body.as_ref().and_then(|twin| twin["etag"].as_str()).unwrap_or("*");
            request = request.header(header::IF_MATCH, format!("\"{etag}\""));
        }
        request.method(method).body(body.map(|body| body.to_string().into()).unwrap_or_default()).ok()
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Response<Bytes>, DpsError> {
        let request = self.request(method, path, body);
        let request = request
            .ok_or_else(|| self.failed("has no usable connectionString in the setting linked-hubs"))?;
        self.outbound.send(&self.client, self.destination(), request).await
    }

    /// Returns the body of the response, or `None` if the device doesn't exist.
    async fn call(&self, method: Method, path: &str, body: Option<Value>) -> Result<Option<Bytes>, DpsError> {
        let response = self.send(method, path, body).await?;
        let (status, body) = (response.status(), response.body());
        let text = String::from_utf8_lossy(body);
        let result = match status.as_u16() {
            200..300 => Ok(Some(body.clone())),
            404 if is_missing(&text) => Ok(None),
            409 if has_cause(&response, Cause::DeviceArriving) => Ok(None),
            409 if text.contains(ErrorCode::DeviceLocked.name()) => Err(try_again(&format!(
                "{} has packed the device for a move: read the device there to learn more",
                self.destination()
            ))),
            400 if has_conflict(body) => Err(conflict()),
            412 => Err(conflict()),
            _ => return Err(self.refused(status, &text)),
        };
        self.outbound.note_success(self.destination());
        result
    }

    async fn get<T: DeserializeOwned>(&self, path: String) -> Result<Option<T>, DpsError> {
        let body = self.call(Method::GET, &path, None).await?;
        let parsed = body.map(|body| serde_json::from_slice(&body)).transpose();
        parsed.map_err(|_| self.failed("has sent a response that can't be parsed"))
    }

    /// Checks that a hub which has refused a step with this status has no handovers. A proxy may have refused it instead.
    async fn check_lacks_handovers(&self, refusal: StatusCode) -> Result<(), DpsError> {
        let response = self.send(Method::GET, &path("devices", HANDOVER_PROBE), None).await?;
        let (status, text) = (response.status(), String::from_utf8_lossy(response.body()));
        if status != StatusCode::NOT_FOUND || !is_missing(&text) {
            return Err(self.refused(status, &text));
        }
        if has_cause(&response, Cause::HandoversSupported) {
            // The error is transient, because the hub may have been upgraded between the two requests.
            let problem = format!(
                "supports moves that lose no write, but POST /{STEPS_PATH} gets {refusal}: let that route pass its proxy"
            );
            return Err(self.outbound.note_failure(self.destination(), DpsCode::UNAVAILABLE, &problem));
        }
        Ok(())
    }

    /// The response stays out of the health issue, which needs no login. It can quote a token, a key or a twin.
    fn refused(&self, status: StatusCode, response: &str) -> DpsError {
        let error = self.failed(&format!("has answered {status}"));
        let text: String = response.chars().take(ERROR_TEXT_MAX).collect();
        DpsError { message: format!("{}: {text}", error.message), ..error }
    }

    fn failed(&self, problem: &str) -> DpsError {
        self.outbound.note_failure(self.destination(), DpsCode::LINKED_HUB_FAILED, problem)
    }
}

fn path(collection: &str, device_id: &str) -> String {
    let mut path = format!("{collection}/");
    encode_into(&mut path, device_id);
    path
}

/// Any other 404 comes from a wrong address, and says nothing about the device.
fn is_missing(response: &str) -> bool {
    response.contains("DeviceNotFound") || response.contains("404001")
}

fn has_cause(response: &Response<Bytes>, cause: Cause) -> bool {
    let header = response.headers().get(CAUSE_HEADER).and_then(|name| name.to_str().ok());
    cause.is_of_response(header, &String::from_utf8_lossy(response.body()))
}

fn has_conflict(bulk_result: &[u8]) -> bool {
    let result: Value = serde_json::from_slice(bulk_result).unwrap_or_default();
    let code = &result["errors"][0]["errorCode"];
    CONFLICTS.iter().any(|conflict| *code == conflict.name() || *code == conflict.number())
}

#[async_trait]
impl Registry for LinkedRegistry {
    async fn identity(&self, device_id: &str) -> Result<Option<ExportImportDevice>, DpsError> {
        Ok(self.get::<Device>(path("devices", device_id)).await?.map(|device| ExportImportDevice {
            id: device_id.to_owned(),
            etag: device.etag,
            status: Some(device.status),
            status_reason: device.status_reason,
            authentication: Some(device.authentication),
            capabilities: Some(device.capabilities),
            device_scope: device.device_scope,
            parent_scopes: device.parent_scopes,
            ..ExportImportDevice::default()
        }))
    }

    async fn twin(&self, device_id: &str) -> Result<Twin, DpsError> {
        let mut twin: Twin = self.get(path("twins", device_id)).await?.ok_or_else(conflict)?;
        twin.content.properties.desired.retain(|name, _| !matches!(name.as_str(), "$version" | "$metadata"));
        Ok(twin)
    }

    async fn modules(&self, device_id: &str) -> Result<Vec<String>, DpsError> {
        let modules = self.get::<Vec<Module>>(format!("{}/modules", path("devices", device_id))).await?;
        Ok(modules.unwrap_or_default().into_iter().map(|module| module.module_id).collect())
    }

    async fn has_own_data(&self, device_id: &str) -> Result<bool, DpsError> {
        if let Some(reply) = self.step(device_id, Step::inspection()).await? {
            return Ok(reply.has_own_data);
        }
        // The ETag counts the changes of tags and desired properties, which are all that a move to such a hub replaces.
        let twin = self.get::<Value>(path("twins", device_id)).await?;
        Ok(twin.is_some_and(|twin| twin["etag"] != twin_etag(1)))
    }

    async fn apply(&self, change: ExportImportDevice) -> Result<(), DpsError> {
        self.call(Method::POST, "devices", Some(json!([change]))).await?.map(drop).ok_or_else(conflict)
    }

    async fn replace_twin(
        &self,
        device_id: &str,
        twin: &InitialTwin,
        etag: Option<&str>,
    ) -> Result<(), DpsError> {
        let mut body = json!(twin);
        if let Some(etag) = etag {
            body["etag"] = etag.into();
        }
        self.call(Method::PUT, &path("twins", device_id), Some(body)).await?.map(drop).ok_or_else(conflict)
    }

    async fn step(&self, device_id: &str, step: Step) -> Result<Option<StepReply>, DpsError> {
        static LOG: LogLimit = LogLimit::new();
        let path = path(STEPS_PATH, device_id);
        let response = self.send(Method::POST, &path, Some(json!(step))).await?;
        let status = response.status();
        if !status.is_success() && steps::is_unauthorized(&String::from_utf8_lossy(response.body())) {
            // A move through the service API could lose writes.
            return Err(self.failed(
                "doesn't let its policy move devices, which needs all actions on devices and twins",
            ));
        }
        let fallback = match step.step {
            StepKind::Inspect => Some("only tags and desired properties move"),
            StepKind::Delete => Some("a twin write just before a device leaves can be lost"),
            _ => None,
        };
        if let Some(consequence) = fallback
            && matches!(status.as_u16(), 400..=405)
        {
            self.check_lacks_handovers(status).await?;
            if let Some(suppressed) = LOG.allow((&self.hub.host, consequence)) {
                tracing::warn!(
                    hub = ?self.hub.host, %status, suppressed,
                    "{consequence}: the linked hub doesn't support more"
                );
            }
            return Ok(None);
        }
        if !status.is_success() {
            return Err(self.refused(status, &String::from_utf8_lossy(response.body())));
        }
        let reply = serde_json::from_slice(response.body());
        let reply = reply.map_err(|_| self.failed("has sent a response that can't be parsed"))?;
        self.outbound.note_success(self.destination());
        Ok(Some(reply))
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use fleetline_devices::DeviceError;
    use fleetline_hub::http::reply::{self, JSON};
    use fleetline_hub::memory::{MemoryHub, MemoryOptions};
    use fleetline_iothub::errors::http_body;
    use fleetline_settings::definitions::linked_hubs::LINKED_HUBS;
    use hyper::body::Incoming;
    use hyper::server::conn::http1;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;
    use tokio_rustls::rustls::ServerConfig;
    use tokio_rustls::rustls::pki_types::PrivateKeyDer;

    use super::*;

    /// A hub behind a proxy that answers `/hub/` itself with the status `refusal`. Other requests get `status` and `body`.
    async fn behind_proxy(refusal: u16, status: u16, body: String) -> LinkedRegistry {
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
        let config = ServerConfig::builder_with_provider(Arc::new(fleetline_crypto::provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![made.cert.der().clone()], key)
            .unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            loop {
                let stream = acceptor.accept(listener.accept().await.unwrap().0).await.unwrap();
                let body = body.clone();
                let answer = service_fn(move |request: Request<Incoming>| {
                    let is_refused = request.uri().path().starts_with("/hub/");
                    let (status, body) =
                        if is_refused { (refusal, String::new()) } else { (status, body.clone()) };
                    async move {
                        drop(http_body_util::BodyExt::collect(request.into_body()).await);
                        Ok::<_, Infallible>(reply::text(StatusCode::from_u16(status).unwrap(), JSON, body))
                    }
                });
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), answer));
            }
        });
        let hub = MemoryHub::new(MemoryOptions::default());
        let west = json!({
            "host": "west.example",
            "authority": made.cert.pem(),
            "connectionString": format!("HostName={address};SharedAccessKeyName=p;SharedAccessKey=a2V5LW9mLXNpeHRlZW4tYg=="),
        });
        hub.put("linked-hubs", json!({ "hubs": { "west": west } }).to_string());
        let settings = hub.settings();
        LinkedRegistry::new(Arc::new(Outbound::new(hub.node(1))), &settings.get(&LINKED_HUBS).hubs["west"])
    }

    #[tokio::test]
    async fn a_proxy_cannot_hide_that_a_hub_supports_handovers() {
        let missing = |text: &str| http_body(ErrorCode::DeviceNotFound, text, "t");
        for refusal in [400, 401, 403, 404, 405] {
            for (body, error) in [
                (
                    missing(fleetline_hub::provisioning::HANDOVER_ANNOUNCEMENT),
                    Some("let that route pass its proxy"),
                ),
                // The proxy replaces the bodies of errors too.
                ("<html>Not found</html>".to_owned(), Some("has answered 404")),
                // Azure IoT Hub.
                (missing("device d is not registered"), None),
            ] {
                for kind in [StepKind::Inspect, StepKind::Delete] {
                    let registry = behind_proxy(refusal, 404, body.clone()).await;
                    let result =
                        registry.step("pump", Step::new(kind, "t")).await.map(|reply| reply.is_some());
                    let issues = format!("{:?}", registry.outbound.health_issues());
                    match error {
                        Some(cause) => {
                            assert!(result.is_err() && issues.contains(cause), "{refusal}: {issues}")
                        }
                        None => assert_eq!(result, Ok(false), "{refusal}"),
                    }
                }
            }
        }
    }

    #[tokio::test]
    async fn a_device_that_has_departed_is_not_taken_for_a_missing_device() {
        for (error, expected) in [
            (DeviceError::Departed("pump".to_owned()), Err(true)),
            (DeviceError::Expected("pump".to_owned()), Ok(false)),
        ] {
            let registry = behind_proxy(404, 409, http_body(error.code(), &error.to_string(), "t")).await;
            let result = registry.identity("pump").await;
            assert_eq!(result.map(|found| found.is_some()).map_err(|error| error.is_transient()), expected);
        }
    }

    #[tokio::test]
    async fn a_twin_is_read_and_replaced_with_its_etag() {
        let body = json!({ "etag": "e", "tags": { "a": 1.5 }, "properties": { "desired": { "b": 2, "$version": 3 } } });
        let twin = behind_proxy(404, 200, body.to_string()).await.twin("pump").await.unwrap();
        assert_eq!(twin.etag, "e");
        assert_eq!(
            json!(twin.content),
            json!({ "tags": { "a": 1.5 }, "properties": { "desired": { "b": 2 } } })
        );

        let registry = behind_proxy(404, 412, String::new()).await;
        let request = registry.request(Method::PUT, "twins/pump", Some(body)).unwrap();
        assert_eq!(request.headers()[header::IF_MATCH], "\"e\"");
        assert!(registry.replace_twin("pump", &twin.content, Some("e")).await.unwrap_err().is_transient());
        assert!(registry.outbound.health_issues().is_empty());
    }

    #[tokio::test]
    async fn the_health_issue_quotes_no_response() {
        let hub = MemoryHub::new(MemoryOptions::default());
        let outbound = Arc::new(Outbound::new(hub.node(1)));
        let registry = LinkedRegistry::new(outbound.clone(), &LinkedHub::default());
        assert!(
            registry.refused(StatusCode::UNAUTHORIZED, "secret").message.ends_with("Unauthorized: secret")
        );
        let issues = format!("{:?}", outbound.health_issues());
        assert!(issues.contains("401") && !issues.contains("secret"), "{issues}");
    }
}
