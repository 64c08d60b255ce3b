//! Builds the parts of a node that answer requests, and gives each part its dependencies.

use std::sync::Arc;

use fleetline_access::audit::Audit;
use fleetline_config::NodeConfig;
use fleetline_hub::devices::connections::Connections;
use fleetline_outbound::AddressRule;
use fleetline_telemetry::Metrics;
use tokio::time::Instant;

use crate::addresses::{certificate_hosts, client_address, peer_address};
use crate::backup::export::Exports;
use crate::devices::{DevicesParts, NodeDevices};
use crate::error::NodeError;
use crate::health::issues::Health;
use crate::health::readiness::Readiness;
use crate::hub::NodeHub;
use crate::hub::admin::Admin;
use crate::membership::decommission::Decommissioner;
use crate::membership::join_tokens::JoinTokens;
use crate::membership::membership_check::MembershipCheck;
use crate::memory::sizes::Sizes;
use crate::memory::throttle::ReadThrottle;
use crate::placement::moves::Moves;
use crate::placement::node_conditions::NodeConditions;
use crate::repair::replica_comparison::ReplicaComparison;
use crate::storage::data_dir::DataDir;
use crate::wiring::replication::Replication;

impl Replication {
    pub(super) fn devices(
        &self,
        connections: Arc<Connections>,
        audit: Arc<Audit>,
        address_rule: AddressRule,
    ) -> Arc<NodeDevices> {
        let config = &self.config;
        NodeDevices::new(DevicesParts {
            driver: self.driver.clone(),
            control: self.control.clone(),
            hosting: self.hosting.clone(),
            clock: self.clock.clone(),
            connections,
            lease: self.lease.clone(),
            partitions: self.identity.partitions,
            config: config.clone(),
            host_names: certificate_hosts(config),
            pool: self.pool.clone(),
            audit,
            address_rule: Arc::new(address_rule),
        })
    }

    pub(super) fn hub(
        &self,
        connections: Arc<Connections>,
        metrics: Metrics,
    ) -> Result<Arc<NodeHub>, NodeError> {
        let Replication { config, identity, driver, control, hosting, .. } = self;
        let membership =
            Arc::new(MembershipCheck::new(driver.clone(), control.clone(), self.refused_by.clone()));
        let conditions = NodeConditions::new(driver.clone(), control.clone(), Sizes::of(config).limit());
        let readiness = Arc::new(Readiness::new(
            self.memory.starts(),
            control.clone(),
            connections.clone(),
            membership,
            conditions,
            self.two_hubs.clone(),
        ));
        if !config.apply.as_os_str().is_empty() {
            *readiness.held.lock() = Some("the hub file is not applied yet; see the node's log".to_owned());
        }
        let admin = Admin {
            lease: self.lease.clone(),
            control: control.clone(),
            clock: self.clock.clone(),
            cluster: identity.cluster.clone(),
            has_data_key: !config.data_key.is_empty(),
            audit: open_audit(config, &self.data)?,
            services: Default::default(),
            decommissioner: Decommissioner::new(driver.clone(), control.clone()),
            join_tokens: self.join_tokens(),
            readiness: readiness.clone(),
            health: Arc::new(self.health(connections, readiness, metrics)),
            compare: Arc::new(ReplicaComparison::new(Arc::downgrade(driver), hosting.clone())),
            moves: Moves { driver: driver.clone(), hosting: hosting.clone(), newcomers: Arc::default() },
        };
        Ok(Arc::new(NodeHub {
            pool: self.pool.clone(),
            reads: ReadThrottle::new(Sizes::of(&self.config)),
            driver: driver.clone(),
            control: control.clone(),
            hosting: hosting.clone(),
            cluster: identity.cluster.clone(),
            partitions: identity.partitions,
            era: self.memory.era(),
            addresses: (client_address(config), peer_address(config)),
            archives: Exports::default(),
            admin,
        }))
    }

    fn join_tokens(&self) -> JoinTokens {
        JoinTokens {
            control: self.control.clone(),
            certificates: self.certs.clone(),
            clock: self.clock.for_credentials(),
            cluster: self.identity.cluster.clone(),
            partitions: self.identity.partitions,
            era: self.memory.era(),
            // The first host is this node's own.
            hosts: certificate_hosts(&self.config)[1..].to_vec(),
        }
    }

    fn health(&self, connections: Arc<Connections>, readiness: Arc<Readiness>, metrics: Metrics) -> Health {
        Health {
            lease: self.lease.clone(),
            driver: self.driver.clone(),
            control: self.control.clone(),
            hosting: self.hosting.clone(),
            clock: self.clock.clone(),
            certificates: self.certs.clone(),
            authenticator: self.rights.clone(),
            connections,
            readiness,
            gauges: Arc::new(move || metrics.gauges()),
            services: Default::default(),
            service_metrics: Default::default(),
            hub_file: Default::default(),
            sizes: Sizes::of(&self.config),
            pool: self.pool.clone(),
            reserve_bytes: self.config.disk_reserve.0,
            dead_after: self.config.dead_after.duration(),
            recovery_advice: crate::health::lost_data::recovery_advice(&self.config),
            cluster_key: Arc::default(),
            short_keys: Arc::default(),
            state_size: Arc::default(),
            spare_keeper: self.spare_keeper.clone(),
            begun: Instant::now(),
            past: Default::default(),
        }
    }
}

/// Opens the audit log.
fn open_audit(config: &NodeConfig, data: &DataDir) -> Result<Arc<Audit>, NodeError> {
    let path = data.path("audit");
    match config.audit.as_str() {
        "off" => Ok(Audit::off()),
        mode => Audit::open(&path, mode == "required").map_err(|error| NodeError::data(&path, error)),
    }
}
