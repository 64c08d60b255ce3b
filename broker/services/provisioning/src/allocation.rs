//! Chooses a hub for a device when there is a choice: among linked hubs, or by a webhook.
//!
//! ```text
//! policy, webhook ─► placement ─► handover ─► registry (this hub) ─► steps
//!                        └──────────┴───────► linked_hub ─► outbound
//! ```
//!
//! All work happens while the device waits for its response. If a destination is slow or down, the device is told to try again,
//! and its next attempt continues the work. So there is no queue. Only `cleanup` calls out by itself.

pub(crate) mod fence;
mod handover;
mod linked_hub;
pub(crate) mod outbound;
mod placement;
pub(crate) mod policy;
pub(crate) mod registry;
pub(crate) mod steps;
mod webhook;

use std::sync::Arc;
use std::time::Duration;

use fleetline_dps::enrollment::{AllocationPolicy, Enrollment};
use fleetline_dps::registration::{Operation, RegistrationRequest, RegistrationState, Status};
use fleetline_dps::{DpsCode, DpsError};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::provisioning::Registrant;
use fleetline_hub::settings::HubSettings;
use fleetline_hub::stream::HubError;
use fleetline_settings::definitions::linked_hubs::{LINKED_HUBS, LinkedHub};
use parking_lot::Mutex;

use self::linked_hub::LinkedRegistry;
use self::outbound::Outbound;
use self::placement::Placement;
use self::policy::{Hub, by_weight, candidates, named_hubs};
use self::registry::{OwnRegistry, Registry};
use self::webhook::{Verdict, Webhooks};
use crate::Provisioning;
use crate::attestation::Attested;
use crate::documents::{Place, Record};
use crate::errors::dps_error;

/// The SDKs give up on a request after 30 seconds.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
/// After how many seconds a device should continue an attempt that was interrupted.
const RETRY_SECONDS: u64 = 2;

/// The connections of a node to webhooks and hubs.
pub(crate) struct Allocator {
    pub(crate) outbound: Arc<Outbound>,
    webhooks: Webhooks,
    own: Arc<dyn Registry>,
    /// The linked hubs that have been called, each with the value of its setting.
    pub(crate) linked: Mutex<Vec<(LinkedHub, Arc<dyn Registry>)>>,
}

impl Allocator {
    pub(crate) fn new(cluster: &Arc<dyn Cluster>) -> Allocator {
        let outbound = Arc::new(Outbound::new(cluster.clone()));
        let webhooks = Webhooks::new(outbound.clone());
        Allocator {
            outbound,
            webhooks,
            own: Arc::new(OwnRegistry(cluster.devices())),
            linked: Mutex::default(),
        }
    }

    pub(crate) fn registry(&self, settings: &HubSettings, hub: Hub<'_>) -> Arc<dyn Registry> {
        let Hub::Linked(hub) = hub else { return self.own.clone() };
        let mut linked = self.linked.lock();
        if let Some((_, registry)) = linked.iter().find(|(known, _)| known == hub) {
            return registry.clone();
        }
        linked.retain(|(known, _)| settings.get(&LINKED_HUBS).hubs.values().any(|hub| hub == known));
        let registry: Arc<dyn Registry> = Arc::new(LinkedRegistry::new(self.outbound.clone(), hub));
        linked.push((hub.clone(), registry.clone()));
        registry
    }
}

fn is_custom(enrollment: &Enrollment) -> bool {
    enrollment.allocation_policy == Some(AllocationPolicy::Custom)
}

/// Whether the devices of an enrollment can only ever belong to this hub.
pub(crate) fn is_local(settings: &HubSettings, enrollment: &Enrollment) -> bool {
    settings.get(&LINKED_HUBS).hubs.is_empty()
        && !is_custom(enrollment)
        && !candidates(settings, enrollment).is_empty()
}

/// Checks the allocation of an enrollment that is about to replace `stored`. The enrollment may keep a hub that is no longer linked.
pub(crate) fn check(
    settings: &HubSettings,
    given: &Enrollment,
    stored: Option<&Enrollment>,
) -> Result<(), DpsError> {
    let known = stored.map(named_hubs).unwrap_or_default();
    let mut hosts = given.iot_hubs.iter().chain(&given.iot_hub_host_name);
    if let Some(host) =
        hosts.find(|host| Hub::named(settings, host).is_none() && !known.contains(&host.as_str()))
    {
        return Err(DpsError::invalid(format!(
            "{host:?} is neither this hub nor a host in the setting linked-hubs"
        )));
    }
    if given.allocation_policy == Some(AllocationPolicy::Static) && candidates(settings, given).len() > 1 {
        return Err(DpsError::invalid("the allocation policy static needs exactly one hub in iotHubs"));
    }
    if is_custom(given) {
        webhook::parse_url(
            given.custom_allocation_definition.as_ref().map_or("", |custom| &custom.webhook_url),
        )?;
    }
    Ok(())
}

fn try_again(text: &str) -> DpsError {
    DpsError { retry_after: Some(RETRY_SECONDS), ..DpsError::new(DpsCode::UNAVAILABLE, text) }
}

pub(crate) fn conflict() -> DpsError {
    try_again("another request has changed the device during its registration")
}

fn cannot_move(reason: &str) -> DpsError {
    DpsError::new(DpsCode::ALLOCATION_FAILED, format!("the device can't move: {reason}"))
}

impl Provisioning {
    /// Refreshes the settings if a record names an unknown hub. Afterwards, a hub that is still unknown is no longer linked.
    pub(crate) async fn learn_hubs_of(&self, record: &Record) -> Result<(), HubError> {
        let settings = self.devices.settings();
        let is_known = |place: &Place| Hub::of(&settings, place).is_some();
        let knows_all = record
            .state
            .assigned_hub
            .as_deref()
            .is_none_or(|host| Hub::named(&settings, host).is_some())
            && record.moving.as_ref().is_none_or(|plan| is_known(&plan.to) && plan.from.iter().all(is_known));
        if knows_all { Ok(()) } else { self.cluster.latest_settings().await.map(drop) }
    }

    pub(crate) async fn assign_anywhere(
        &self,
        device: &Registrant,
        attested: &Attested,
        request: &RegistrationRequest,
    ) -> Result<Operation, DpsError> {
        let attempt =
            tokio::time::timeout(ATTEMPT_TIMEOUT, Box::pin(self.try_allocate(device, attested, request)))
                .await;
        attempt.unwrap_or_else(|_| {
            Err(try_again("the allocation is taking long, and continues with the next attempt"))
        })
    }

    async fn try_allocate(
        &self,
        device: &Registrant,
        attested: &Attested,
        request: &RegistrationRequest,
    ) -> Result<Operation, DpsError> {
        // A node that has missed a new link would fail the registration, and devices don't retry a failed registration.
        self.cluster.latest_settings().await.map_err(dps_error)?;
        let settings = self.devices.settings();
        let enrollment = &attested.enrollment;
        let mut placement = Placement::begin(self, &settings, device, attested).await?;
        placement.resume().await?;
        let hubs = candidates(&settings, enrollment);
        // The hub is chosen as for a new device if the registration was deleted. The data still moves.
        let is_deleted = placement.record.is_deleted();
        let verdict = if is_custom(enrollment) {
            let hosts: Vec<&str> = hubs.iter().map(|hub| hub.host(&settings)).collect();
            let state = placement.record.state.clone();
            let before =
                RegistrationState { assigned_hub: state.assigned_hub.filter(|_| !is_deleted), ..state };
            let question = webhook::question(attested, &before, request, &hosts);
            self.allocator.webhooks.call(attested, &placement.operation_id, question).await?
        } else {
            Verdict::default()
        };
        let hub = match placement
            .current_hub()
            .filter(|_| !is_deleted && !enrollment.reprovision_policy.update_hub_assignment)
        {
            Some(hub) => hub,
            None if is_custom(enrollment) => chosen_by_webhook(&settings, &hubs, &verdict)?,
            None => by_weight(&settings, &hubs, &device.address.registration_id).ok_or_else(|| {
                DpsError::new(
                    DpsCode::ALLOCATION_FAILED,
                    "no hub of the enrollment is linked and has a weight above 0",
                )
            })?,
        };
        let mut operation = placement.place(hub, verdict.initial_twin).await?;
        if operation.status == Status::Assigned {
            operation.registration_state.payload = verdict.payload;
        }
        Ok(operation)
    }
}

fn chosen_by_webhook<'a>(
    settings: &'a HubSettings,
    hubs: &[Hub<'a>],
    verdict: &Verdict,
) -> Result<Hub<'a>, DpsError> {
    let host = verdict.iot_hub_host_name.as_deref().unwrap_or_default();
    Hub::named(settings, host).filter(|hub| hubs.contains(hub)).ok_or_else(|| {
        let text =
            format!("the webhook's iotHubHostName {host:?} is not among the linkedHubs of its request");
        DpsError::new(DpsCode::ALLOCATION_FAILED, text)
    })
}
