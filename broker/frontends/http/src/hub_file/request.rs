//! A request about a hub file: its body, and its caller's permissions and audit lines.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fleetline_access::audit::{AuditEvent, Kind, Outcome};
use fleetline_access::decision::AuditTrail;
use fleetline_access::http_request::token;
use fleetline_access::login::claimed_name;
use fleetline_access::{Action, LoginError, Principal, Resource, permissions};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::PeerInfo;
use fleetline_hub::http::rest::{RestError, RestRequest};
use fleetline_hub::settings::HubSettings;
use fleetline_iothub::model::json_text;
use fleetline_runtime::resources::{ResourceError, ResourceResult, Resources};
use fleetline_settings::definitions::access::ACCESS;
use fleetline_settings::definitions::oidc::OIDC;
use fleetline_settings::definitions::policies::POLICIES;
use fleetline_settings::hub_file::{ChangeAction, REQUEST_BYTES_MAX};
use fleetline_settings::unknown_fields::from_json;
use fleetline_settings::{Setting, checks};
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::value::RawValue;

/// The body of a request that plans or applies a file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct File {
    pub(super) sections: BTreeMap<String, Box<RawValue>>,
    #[serde(default)]
    prune: bool,
    #[serde(default)]
    adopt: bool,
    #[serde(default)]
    forget: bool,
    #[serde(default, rename = "allowShortKeys")]
    pub(super) allows_short_keys: bool,
    /// Set by a node for its own file.
    pub(super) start: Option<Start>,
    /// Only entries that were created under the same name are pruned.
    #[serde(default = "default_owner")]
    pub(super) owner: String,
}

/// How a node applies the file of its option `apply`.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Start {
    /// Only the values that the file has changed are written.
    Apply,
    /// No value is written. The node has applied the file at a feature level that stores no digests.
    Record,
}

/// What happens to the entries that the file hasn't created or no longer lists.
#[derive(Clone, Copy)]
pub(super) struct Mode {
    /// The owner's entries that the file has dropped are deleted.
    pub(super) prunes: bool,
    /// Existing entries that the file lists become the owner's.
    pub(super) adopts: bool,
    /// Leftovers stay, and are not named again.
    pub(super) forgets: bool,
}

impl Mode {
    pub(super) fn removes_leftovers(self) -> bool {
        self.prunes && self.adopts
    }
}

fn default_owner() -> String {
    "default".to_owned()
}

impl File {
    pub(super) async fn read(request: &mut RestRequest) -> Result<File, RestError> {
        let body = request.read_body(REQUEST_BYTES_MAX).await?;
        let file: File = from_json(json_text(&body))
            .map_err(|error| RestError::invalid(format!("the body is invalid: {error}")))?;
        checks::name(&file.owner).map_err(|error| RestError::invalid(format!("owner: {error}")))?;
        if file.adopt && file.forget {
            return Err(RestError::invalid("give either adopt or forget"));
        }
        if file.start.is_some() && (file.prune || file.adopt) {
            return Err(RestError::invalid("a start neither prunes nor adopts"));
        }
        Ok(file)
    }

    pub(super) fn mode(&self) -> Mode {
        Mode { prunes: self.prune, adopts: self.adopt, forgets: self.forget }
    }
}

/// The parts of a node's configuration that affect hub files.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct HubFileOptions {
    /// The resources of services that this node doesn't run. An export names them as missing.
    pub turned_off: Vec<Arc<dyn Resources>>,
    /// A file that contains one of these keys gets a warning.
    pub public_keys: &'static [&'static str],
}

/// The settings that can revoke a caller's access.
const ACCESS_SETTINGS: [&Setting; 3] = [&POLICIES, &OIDC, &ACCESS];

/// Grows by one with each change of the [`ACCESS_SETTINGS`].
fn access_version(settings: &HubSettings) -> u64 {
    ACCESS_SETTINGS.into_iter().map(|setting| settings.version(setting)).sum()
}

/// The hub and the caller.
pub(super) struct Context {
    pub(super) cluster: Arc<dyn Cluster>,
    pub(super) devices: Arc<dyn DeviceHub>,
    pub(super) principal: Principal,
    pub(super) address: SocketAddr,
    pub(super) options: HubFileOptions,
    pub(super) allows_short_keys: bool,
    /// The [`access_version`] that has authorized the caller, plus the caller's own changes since.
    confirmed_version: AtomicU64,
    caller: String,
    token: Option<String>,
    /// The token is checked for this time, so that it can't expire while a file is applied.
    started_ms: u64,
    resources: Vec<Arc<dyn Resources>>,
}

impl Context {
    pub(super) fn new(
        cluster: Arc<dyn Cluster>,
        resources: Vec<Arc<dyn Resources>>,
        options: HubFileOptions,
        allows_short_keys: bool,
        request: &RestRequest,
    ) -> Context {
        Context {
            devices: cluster.devices(),
            started_ms: cluster.devices().credential_time_ms(),
            confirmed_version: AtomicU64::new(0),
            cluster,
            principal: request.principal.clone(),
            address: request.peer().address,
            caller: claimed_name(token(&request.headers), request.peer().certificate.as_deref()),
            token: token(&request.headers).map(str::to_owned),
            options,
            allows_short_keys,
            resources,
        }
    }

    /// Authorizes the caller again, with the current settings. A request can wait for minutes, and its key may have been
    /// revoked meanwhile.
    pub(super) async fn current_caller(&self) -> Result<Principal, RestError> {
        let settings = self.devices.leased_settings().await?;
        if self.address != PeerInfo::IN_PROCESS && !settings.admits(self.address.ip()) {
            return Err(RestError::unauthorized());
        }
        let caller =
            settings.authenticate_service(self.started_ms, self.token.as_deref(), Resource::Hub).await;
        match caller {
            Ok(principal) if principal.may(Action::WriteSettings, Resource::Hub) => Ok(principal),
            Err(error @ LoginError::Away) => Err(RestError::unavailable(error.to_string())),
            // A starting node then applies its file again, with the current key.
            _ if self.address == PeerInfo::IN_PROCESS => {
                Err(RestError::unavailable("the key has changed while the file was applied"))
            }
            _ => Err(RestError::unauthorized()),
        }
    }

    /// Fails if another writer has changed the permissions that the plan was made with.
    pub(super) async fn confirm_caller(&self) -> Result<(), RestError> {
        let settings = self.devices.leased_settings().await?;
        let version = access_version(&settings);
        if version > self.confirmed_version.load(Ordering::Relaxed)
            && self.current_caller().await? != self.principal
        {
            return Err(RestError::unavailable(
                "the caller's permissions have changed; apply the file again",
            ));
        }
        self.confirmed_version.fetch_max(version, Ordering::Relaxed);
        Ok(())
    }

    /// A file may replace its caller's own key, so its own change of a setting doesn't stop it.
    pub(super) fn note_stored(&self, setting: &Setting, before: &HubSettings) {
        if ACCESS_SETTINGS.iter().any(|access| access.name == setting.name) {
            let version = access_version(before);
            // After any other change, the caller is checked again.
            let _ = self.confirmed_version.compare_exchange(
                version,
                version + 1,
                Ordering::Relaxed,
                Ordering::Relaxed,
            );
        }
    }

    /// `None` for a hub setting, and if this node doesn't run the section's service.
    pub(super) fn resources(&self, section: &Setting) -> Option<&Arc<dyn Resources>> {
        self.resources.iter().find(|resources| resources.kind().section.name == section.name)
    }

    pub(super) fn require(&self, section: &Setting, actions: &[Action]) -> Result<(), RestError> {
        let Some(action) = actions.iter().find(|action| !self.principal.may(**action, Resource::Hub)) else {
            return Ok(());
        };
        let text = format!(
            "the section {} needs the permission to {}: {}",
            section.documented_name(),
            action.description(),
            permissions::missing(&self.principal, *action, Resource::Hub).unwrap_or_default()
        );
        Err(RestError::forbidden(text))
    }

    /// Makes one change, and records it in the audit log. It is refused if another writer has revoked the caller's access.
    pub(super) async fn audited(
        &self,
        kind: Kind,
        action: ChangeAction,
        object: String,
        details: Vec<String>,
        change: BoxFuture<'_, ResourceResult<()>>,
    ) -> ResourceResult<()> {
        self.confirm_caller().await?;
        let mut trail = AuditTrail::new(self.devices.audit(), self.devices.now_ms(), || AuditEvent {
            kind,
            caller: self.caller.clone(),
            address: self.address.ip(),
            action: match action {
                ChangeAction::Create => "create from hub file",
                ChangeAction::Update => "change from hub file",
                ChangeAction::Delete => "prune",
            },
            object,
            request: String::new(),
        });
        trail.details().set(|| details);
        let decision = trail.decide(Ok(self.principal.clone()), Action::WriteSettings, Resource::Hub).await;
        decision.map_err(|denied| ResourceError::Transient(denied.to_string()))?;
        let result = change.await;
        let outcome = match result {
            Ok(()) => Outcome::Done,
            Err(ResourceError::Invalid(_)) => Outcome::Failed,
            Err(ResourceError::Transient(_)) => Outcome::Unknown,
        };
        trail.finish(self.devices.now_ms(), outcome).await;
        result
    }
}
