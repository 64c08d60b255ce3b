//! Finds out which languages this node can run functions in, and lets their workers call the hub.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use fleetline_cluster::ControlState;
use fleetline_config::NodeConfig;
use fleetline_raft_group::Blocking;
use fleetline_workers::{Options as WorkerOptions, RunAs, WorkerKind, Workers};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::memory::sizes::Sizes;
use crate::pki::ca_rotation::Authorities;
use crate::pki::certificates::Certificates;
use crate::storage::data_dir::FrontPorts;

/// Whether this build can run WebAssembly functions, which needs the cargo feature `wasm`.
pub const HAS_WEBASSEMBLY: bool = cfg!(feature = "wasm");

/// The longest time between two checks of the CAs that workers trust.
const TRUST_INTERVAL: Duration = Duration::from_secs(30);

/// The kinds of workers that this node has.
pub(crate) struct Kinds {
    pub(super) kinds: Vec<Arc<dyn WorkerKind>>,
    /// Closes the workers' gate when it is dropped.
    workers: Option<Arc<Workers>>,
}

impl Kinds {
    /// Starts each kind that is configured. A kind that is unavailable is logged, and the node starts without it.
    pub(crate) async fn find(config: &NodeConfig, scratch: &Path) -> Kinds {
        let mut kinds: Vec<Arc<dyn WorkerKind>> = Vec::new();
        if !config.functions {
            return Kinds { kinds, workers: None };
        }
        #[cfg(feature = "wasm")]
        kinds.extend(wasm(config, scratch));
        if config.workers.as_os_str().is_empty() {
            return Kinds { kinds, workers: None };
        }
        let mut options = WorkerOptions::of_prefix(&scratch.join("workers"), &config.workers);
        options.memory = Sizes::of(config).worker(options.memory);
        if config.functions_trusted {
            options.run_as = RunAs::Node;
        }
        match Workers::start_for_node(options, &config.data).await {
            Ok(workers) => {
                kinds.extend(workers.all_kinds());
                Kinds { kinds, workers: Some(Arc::new(workers)) }
            }
            Err(error) => {
                tracing::warn!(%error, "functions that need a worker process can't run on this node");
                Kinds { kinds, workers: None }
            }
        }
    }

    /// Opens the front ends' ports to workers, and makes workers trust the hub's CAs. Call it before an app starts. The
    /// returned task follows CA rotations.
    pub(crate) async fn allow_hub(
        &self,
        ports: FrontPorts,
        certificates: Arc<Certificates>,
        mut changes: watch::Receiver<Arc<ControlState>>,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let workers = self.workers.clone()?;
        let FrontPorts { mqtt, mqtt_plain, amqp, amqp_plain, kafka, kafka_plain, https, http_plain } = ports;
        let public = [mqtt, mqtt_plain, amqp, amqp_plain, kafka, kafka_plain, https, http_plain];
        workers.open_ports(&public.into_iter().flatten().collect::<Vec<_>>());
        let mut trust = Trust { workers, certificates, written: String::new(), written_at: Instant::now() };
        let state = changes.borrow_and_update().clone();
        trust.update(&state).await;
        Some(async move {
            // The files of an external PKI change without a change of the cluster's state.
            while !matches!(tokio::time::timeout(TRUST_INTERVAL, changes.changed()).await, Ok(Err(_))) {
                let state = changes.borrow_and_update().clone();
                trust.update(&state).await;
            }
        })
    }
}

/// The host of WebAssembly functions, if it can start on this machine.
#[cfg(feature = "wasm")]
fn wasm(config: &NodeConfig, scratch: &Path) -> Option<Arc<dyn WorkerKind>> {
    use fleetline_wasm::{WasmHost, WasmKind, WasmOptions};

    let own = config.functions_cache.as_os_str().is_empty();
    let cache = if own { scratch.join("compiled") } else { config.functions_cache.clone() };
    let host = WasmHost::new(WasmOptions { cache: Some(cache), ..WasmOptions::default() })
        .inspect_err(|error| tracing::warn!(%error, "WebAssembly functions can't run on this node"))
        .ok()?;
    Some(Arc::new(WasmKind::new(host)))
}

/// The CAs that workers trust.
struct Trust {
    workers: Arc<Workers>,
    certificates: Arc<Certificates>,
    written: String,
    written_at: Instant,
}

impl Trust {
    async fn update(&mut self, state: &ControlState) {
        let of_cluster = || Authorities::of(state).ok().map(|authorities| authorities.trusted);
        let current = self.certificates.own_authority().or_else(of_cluster);
        // The workers' bundle includes the machine's CAs, which can change too.
        let is_due = self.written_at.elapsed() >= TRUST_INTERVAL;
        let Some(pem) = current.filter(|pem| is_due || *pem != self.written) else { return };
        self.written_at = Instant::now();
        let workers = self.workers.clone();
        match Blocking::Pool.run(move || workers.trust(&pem).map(|()| pem)).await {
            Ok(pem) => self.written = pem,
            Err(error) => tracing::warn!(%error, "the hub's CA could not be written for function workers"),
        }
    }
}
