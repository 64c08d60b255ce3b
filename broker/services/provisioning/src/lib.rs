//! The Device Provisioning Service (DPS): devices register themselves, and get an identity in the hub.
//!
//! ```text
//! MQTT, AMQP ─► Registrar ─┐
//! HTTPS ─► device_api ─────┴► registration ─► attestation ─► assignment ─► identity, twin and record
//!                                  └► tpm, issuance (certificates), allocation (linked hubs, webhooks)
//! HTTPS ─► api ─► enrollments ─► validation ─► documents (individual enrollments), groups (a hub setting)
//! ```
//!
//! Invariants:
//! 1. An individual enrollment takes precedence over all groups. Among groups, the CA that is nearest to the device's
//!    certificate decides, even if its group is disabled.
//! 2. A registration never enables a disabled identity.
//! 3. A registration that changes nothing and repeats the last result writes nothing, so a device may register at every start.
//! 4. A refused device learns no reason. Operators find the reason in `refusals`.
//!
//! Not here: the wire formats (`protocol/dps`), and the connections of MQTT and AMQP, which the front ends serve.
#![deny(missing_docs)]

mod allocation;
mod api;
mod assignment;
mod attestation;
mod certificate_issuance;
mod certificates;
mod cleanup;
mod declared;
mod device_api;
mod documents;
mod enrollment_groups;
mod enrollments;
mod errors;
mod in_progress;
mod initial_twin;
mod listing;
mod refusals;
mod registration;
mod results;
mod secrets;
mod settings;
#[cfg(test)]
mod tests;
mod tpm;
mod validation;

use std::sync::Arc;

use async_trait::async_trait;
use data_encoding::HEXLOWER;
use fleetline_hub::cluster::{Cluster, ServiceId};
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::provisioning::ValidateChain;
use fleetline_iothub::time::format_time;
use fleetline_runtime::Service;
use fleetline_runtime::health::Finding;
use fleetline_runtime::resources::Resources;
use fleetline_runtime::rpc::Router;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

pub use documents::DOCUMENTS;

/// The provisioning service of a node.
pub struct Provisioning {
    cluster: Arc<dyn Cluster>,
    devices: Arc<dyn DeviceHub>,
    /// Enforces the rate limits of devices.
    connections: Arc<Connections>,
    validate_chain: ValidateChain,
    /// The enrollment groups, parsed once for each version of their setting.
    groups: Mutex<Arc<enrollment_groups::Groups>>,
    /// One permit for each request of a device that is in progress.
    requests: Semaphore,
    setting_writer: settings::SettingWriter,
    refusals: refusals::RefusalLog,
    allocator: allocation::Allocator,
}

impl Provisioning {
    /// The service of a node. It answers other nodes from now on.
    pub fn new(
        cluster: Arc<dyn Cluster>,
        connections: Arc<Connections>,
        validate_chain: ValidateChain,
    ) -> Arc<Provisioning> {
        let service = Arc::new(Provisioning {
            devices: cluster.devices(),
            allocator: allocation::Allocator::new(&cluster),
            setting_writer: settings::SettingWriter::new(&cluster),
            refusals: refusals::RefusalLog::new(&cluster),
            cluster,
            connections,
            validate_chain,
            groups: Mutex::default(),
            requests: Semaphore::new(registration::REQUESTS_MAX),
        });
        metrics::gauge!("fleetline_provisioning_requests_max").set(registration::REQUESTS_MAX as f64);
        metrics::gauge!("fleetline_provisioning_groups_max").set(enrollment_groups::GROUPS_MAX as f64);
        Router::new(ServiceId::PROVISIONING, Arc::downgrade(&service))
            .on(refusals::READ_REFUSALS, |service, _, ()| async move { Ok(service.refusals.of_this_node()) })
            .on(settings::AWAIT_SETTING, |service, _, wanted| async move {
                service.setting_writer.await_version(wanted).await
            })
            .serve(&*service.cluster);
        service
    }

    fn random<const N: usize>(&self) -> [u8; N] {
        let mut bytes = [0; N];
        self.devices.random(&mut bytes);
        bytes
    }

    /// A value for an ETag, an operation ID or a tracking ID.
    fn unique_id(&self) -> String {
        HEXLOWER.encode(&self.random::<12>())
    }

    fn now_text(&self) -> String {
        format_time(self.devices.now_ms())
    }
}

#[async_trait]
impl Service for Provisioning {
    async fn run(self: Arc<Self>) {
        cleanup::run(self).await;
    }

    fn health_issues(&self) -> Vec<Finding> {
        self.allocator.outbound.health_issues()
    }

    fn resources(self: Arc<Self>) -> Vec<Arc<dyn Resources>> {
        declared::resources(&self)
    }

    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(Arc::new(api::Mount(self)))
    }
}
