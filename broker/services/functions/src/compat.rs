//! The names and signatures that earlier releases have published, for programs that were written against them.

use std::sync::Arc;
use std::time::Duration;

use fleetline_access::route::Route;
use fleetline_bindings::delivery::{OutputError, RemoteOutputs};
use fleetline_hub::http::mount::{Body, HttpMount, PeerInfo};
use futures::future::BoxFuture;
use http::{Method, Request, Response};
use hyper::body::Incoming;

use crate::service::Functions;

impl Functions {
    #[doc(hidden)]
    pub async fn deliver_outputs(
        &self,
        outputs: RemoteOutputs,
        timeout: Duration,
    ) -> Result<(), OutputError> {
        self.core.outputs.send(outputs, timeout).await
    }
}

impl HttpMount for Functions {
    fn kind(&self) -> &'static str {
        self.http.kind()
    }

    fn owns(&self, host: &str, path: &str) -> bool {
        self.http.owns(host, path)
    }

    fn claims(&self, method: &Method, path: &str) -> bool {
        self.http.claims(method, path)
    }

    fn routes(&self) -> Vec<&'static Route> {
        self.http.routes()
    }

    fn answer(
        self: Arc<Self>,
        request: Request<Incoming>,
        peer: PeerInfo,
    ) -> BoxFuture<'static, Response<Body>> {
        self.http.clone().answer(request, peer)
    }
}

#[allow(missing_docs)]
pub(crate) mod workflow_api {
    use bytes::Bytes;
    pub use fleetline_bindings::blob_store::BlobRef;
    pub use fleetline_bindings::delivery::{OutputError, RemoteOutputs};
    pub use fleetline_bindings::records::{RecordKind, is_sent_by_workflow, record_kind};
    pub use fleetline_bindings::twins::twin_change;
    pub use fleetline_bindings::workflow_outputs::{OutputBinding, OutputOrigin, PlacedOutput};
    use fleetline_bindings::{blob_store, twins, workflow_outputs};
    use fleetline_devices::DeviceView;
    use fleetline_hub::cluster::Cluster;
    use fleetline_hub::devices::hub::DeviceHub;
    use fleetline_runtime::Table;

    use crate::error::FunctionsError;

    pub fn place_output(
        cluster: &dyn Cluster,
        binding: OutputBinding<'_>,
        json: Bytes,
        origin: OutputOrigin<'_>,
    ) -> Result<PlacedOutput, String> {
        workflow_outputs::place_output(cluster, binding, json, origin).map_err(|error| error.to_string())
    }

    pub fn twin_json(view: &DeviceView) -> Result<serde_json::Value, String> {
        twins::twin_json(view).map_err(|error| error.to_string())
    }

    #[derive(Clone, Copy)]
    pub struct BlobStore(blob_store::BlobStore);

    impl BlobStore {
        pub const fn new(chunks: Table<Bytes>) -> BlobStore {
            BlobStore(blob_store::BlobStore::new(chunks))
        }

        pub async fn put(self, devices: &dyn DeviceHub, bytes: &Bytes) -> Result<BlobRef, FunctionsError> {
            Ok(self.0.put(devices, bytes).await?)
        }

        pub async fn get(
            self,
            devices: &dyn DeviceHub,
            app: &str,
            blob: &BlobRef,
        ) -> Result<Bytes, FunctionsError> {
            Ok(self.0.get(devices, app, blob).await?)
        }

        pub async fn remove(self, devices: &dyn DeviceHub, blob: &BlobRef) {
            self.0.remove(devices, blob).await;
        }

        pub async fn remove_orphans(self, devices: &dyn DeviceHub, is_referenced: impl Fn(&str) -> bool) {
            self.0.remove_orphans(devices, is_referenced).await;
        }
    }
}
