//! The identities of devices and modules.

use http::Method;
use serde_json::{Value, json};

use super::error::RestError;
use super::request::Request;
use super::{RestClient, text};

/// A device, or a module of a device. Calls also accept a device's ID as a string.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Target {
    /// The device's ID.
    pub device: String,
    /// The module's ID.
    pub module: Option<String>,
}

impl Target {
    /// A device, or one of its modules.
    pub fn new(device: &str, module: Option<&str>) -> Target {
        Target { device: device.to_owned(), module: module.map(str::to_owned) }
    }

    /// The owner of an identity or a twin.
    pub(super) fn of(json: &Value) -> Target {
        Target::new(text(json, "deviceId"), json["moduleId"].as_str())
    }

    /// A request for `/{root}/{device}[/modules/{module}]/{rest}`.
    pub(super) fn request(&self, method: Method, root: &str, rest: &[&str]) -> Request {
        let mut segments = vec![root, self.device.as_str()];
        if let Some(module) = &self.module {
            segments.extend(["modules", module.as_str()]);
        }
        segments.extend_from_slice(rest);
        Request::with_ids(method, &segments)
    }
}

impl From<&str> for Target {
    fn from(device: &str) -> Target {
        Target::new(device, None)
    }
}

impl From<&String> for Target {
    fn from(device: &String) -> Target {
        Target::new(device, None)
    }
}

/// How a new identity authenticates.
#[non_exhaustive]
pub enum Authentication {
    /// With this Base64 key. The hub generates a key for `None`.
    Key(Option<String>),
    /// With the certificate that has this thumbprint.
    Thumbprint(String),
    /// With a certificate from a registered CA.
    CertificateAuthority,
}

document! {
    /// The registry's entry for a device or a module.
    ///
    /// ```
    /// use fleetline_client::rest::{Authentication, Identity};
    ///
    /// let pump = Identity::new("pump-7", Authentication::Key(None)).enabled(false);
    /// assert_eq!((pump.target().device.as_str(), pump.is_enabled()), ("pump-7", false));
    /// ```
    Identity
}

/// Shows no key.
impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity").field("target", &self.target()).finish_non_exhaustive()
    }
}

impl Identity {
    /// An identity for [`RestClient::create_identity`].
    pub fn new(target: impl Into<Target>, authentication: Authentication) -> Identity {
        let authentication = match authentication {
            Authentication::Key(key) => {
                json!({"type": "sas", "symmetricKey": {"primaryKey": key, "secondaryKey": null}})
            }
            Authentication::Thumbprint(thumbprint) => json!({
                "type": "selfSigned",
                "x509Thumbprint": {"primaryThumbprint": thumbprint, "secondaryThumbprint": null},
            }),
            Authentication::CertificateAuthority => json!({"type": "certificateAuthority"}),
        };
        let Target { device, module } = target.into();
        let identity = Identity(json!({"deviceId": device, "authentication": authentication}));
        match module {
            Some(module) => identity.with("moduleId", module),
            None => identity,
        }
    }

    /// Sets whether a device may connect.
    pub fn enabled(self, is_enabled: bool) -> Identity {
        self.with("status", if is_enabled { "enabled" } else { "disabled" })
    }

    /// The device or module.
    pub fn target(&self) -> Target {
        Target::of(&self.0)
    }

    /// Whether the device may connect.
    pub fn is_enabled(&self) -> bool {
        self.0["status"] != "disabled"
    }

    /// Whether it is connected.
    pub fn is_connected(&self) -> bool {
        self.0["connectionState"] == "Connected"
    }

    /// The primary key, if it has one and the policy may read it.
    pub fn primary_key(&self) -> Option<&str> {
        self.0["authentication"]["symmetricKey"]["primaryKey"].as_str().filter(|key| !key.is_empty())
    }
}

impl RestClient {
    /// Creates a device or module, and returns it with its keys. Fails with the kind `Conflict` if it exists.
    pub async fn create_identity(&self, identity: &Identity) -> Result<Identity, RestError> {
        self.call(&identity.target().request(Method::PUT, "devices", &[]).json(&identity.0)).await?.json()
    }

    /// Reads a device or module.
    pub async fn identity(&self, target: impl Into<Target>) -> Result<Identity, RestError> {
        self.call(&target.into().request(Method::GET, "devices", &[])).await?.json()
    }

    /// Stores an identity that you have read and changed. Fails with the kind `Conflict` if it has changed meanwhile.
    pub async fn update_identity(&self, identity: &Identity) -> Result<Identity, RestError> {
        let request = identity.target().request(Method::PUT, "devices", &[]).json(&identity.0);
        self.call(&request.if_match(identity.0["etag"].as_str().unwrap_or("*"))?).await?.json()
    }

    /// Deletes a device or module.
    pub async fn delete_identity(&self, target: impl Into<Target>) -> Result<(), RestError> {
        self.call(&target.into().request(Method::DELETE, "devices", &[]).if_match("*")?).await.map(drop)
    }

    /// Lists a device's modules. To list devices, use [`RestClient::query`].
    pub async fn modules(&self, device: &str) -> Result<Vec<Identity>, RestError> {
        self.call(&Request::with_ids(Method::GET, &["devices", device, "modules"])).await?.json()
    }
}
