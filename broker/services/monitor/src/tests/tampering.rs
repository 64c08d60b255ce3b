//! A node whose guarded bulks can meet a full partition, or lose their guard.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use fleetline_devices::{Condition, ConnectionPlace, DeviceAnswer, ErrorReply, Op, Request};
use fleetline_hub::cluster::{Cluster, RawSetting, ServiceCallHandler, ServiceId};
use fleetline_hub::devices::hub::{DeviceHub, GatewayAnswer, GatewayCall, Leaders, LeaseState};
use fleetline_hub::settings::HubSettings;
use fleetline_hub::stream::{Appended, Hub, HubError};
use fleetline_iothub::errors::ErrorCode;
use fleetline_types::{NodeId, PartitionId};
use tokio::sync::watch;

#[derive(Default)]
pub(super) struct Tampering {
    /// Entries that announce new documents are refused.
    pub(super) is_full: AtomicBool,
    /// Guards always hold.
    pub(super) drops_guards: AtomicBool,
    /// Settings can't be refreshed, as on a node that the control log doesn't reach.
    pub(super) is_refresh_failing: AtomicBool,
}

#[derive(Clone)]
pub(super) struct TamperedNode {
    pub(super) inner: Arc<dyn Cluster>,
    pub(super) tampering: Arc<Tampering>,
}

#[async_trait]
impl Cluster for TamperedNode {
    fn node(&self) -> NodeId {
        self.inner.node()
    }

    fn alive(&self) -> Vec<NodeId> {
        self.inner.alive()
    }

    fn hub(&self) -> Arc<dyn Hub> {
        self.inner.hub()
    }

    fn devices(&self) -> Arc<dyn DeviceHub> {
        Arc::new(self.clone())
    }

    fn setting(&self, name: &str) -> RawSetting {
        self.inner.setting(name)
    }

    fn settings_with(&self, prefix: &str) -> Vec<RawSetting> {
        self.inner.settings_with(prefix)
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.inner.changes()
    }

    async fn refresh_settings(&self) -> Result<(), HubError> {
        if self.tampering.is_refresh_failing.load(Ordering::SeqCst) {
            return Err(HubError::Unavailable("the control group".to_owned()));
        }
        Ok(())
    }

    fn serve_service(&self, id: ServiceId, handler: Arc<dyn ServiceCallHandler>) {
        self.inner.serve_service(id, handler);
    }

    async fn call_service(
        &self,
        node: NodeId,
        id: ServiceId,
        body: Bytes,
        limit: Duration,
    ) -> Result<Bytes, HubError> {
        self.inner.call_service(node, id, body, limit).await
    }
}

#[async_trait]
impl DeviceHub for TamperedNode {
    fn partitions(&self) -> u32 {
        self.inner.devices().partitions()
    }

    fn place(&self) -> ConnectionPlace {
        self.inner.devices().place()
    }

    fn settings(&self) -> Arc<HubSettings> {
        self.inner.devices().settings()
    }

    fn settings_lease(&self) -> LeaseState {
        self.inner.devices().settings_lease()
    }

    async fn renew_settings_lease(&self) -> Result<(), HubError> {
        self.inner.devices().renew_settings_lease().await
    }

    fn feature_level(&self) -> u32 {
        self.inner.devices().feature_level()
    }

    async fn put_setting(&self, name: &str, value: Bytes, expected_version: u64) -> Result<(), HubError> {
        self.inner.devices().put_setting(name, value, expected_version).await
    }

    fn now_ms(&self) -> u64 {
        self.inner.devices().now_ms()
    }

    fn random(&self, bytes: &mut [u8]) {
        self.inner.devices().random(bytes);
    }

    async fn append(&self, partition: PartitionId, batch: Bytes) -> Result<(Appended, u32), HubError> {
        self.inner.devices().append(partition, batch).await
    }

    async fn ask(&self, partition: PartitionId, mut request: Request) -> Result<DeviceAnswer, HubError> {
        if let Request::Change(command) = &mut request
            && let Some(Op::GuardedBulk(bulk)) = &mut command.op
        {
            if bulk.new_documents > 0 && self.tampering.is_full.load(Ordering::SeqCst) {
                let code = ErrorCode::IotHubQuotaExceeded.number();
                return Ok(DeviceAnswer::refused(ErrorReply {
                    code,
                    text: "the partition is full".to_owned(),
                }));
            }
            if let Some(Op::PutDocument(guard)) = &mut bulk.ops[0].op
                && self.tampering.drops_guards.load(Ordering::SeqCst)
            {
                guard.condition = Condition::upsert();
            }
        }
        self.inner.devices().ask(partition, request).await
    }

    async fn call_gateway(&self, node: NodeId, call: GatewayCall) -> Result<GatewayAnswer, HubError> {
        self.inner.devices().call_gateway(node, call).await
    }

    fn leaders(&self) -> watch::Receiver<Leaders> {
        self.inner.devices().leaders()
    }
}
