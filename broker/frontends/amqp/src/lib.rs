//! The AMQP front end for devices, services and the Event Hubs-compatible endpoint. It runs over any byte stream:
//! TLS, WebSocket or a pipe.
//!
//! [`serve`] runs one connection in the calling task, with all its sessions and links. Thousands of devices may share
//! it. `io_loop` moves the bytes, and the engine of `protocol/amqp` implements the protocol. `connection` routes each
//! message to its link. `links` has a module for each kind of link, which calls leaders through `DeviceHub` and `Hub`.
//! No task is spawned per link, message or request. Requests are futures within the task, with at most one in flight
//! per device, event receiver and sender.
//!
//! ```text
//!  socket ─ io_loop ─ engine ─ connection ─ links ─┬─ cbs                 tokens
//!                                                  ├─ management          properties of event hubs
//!                                                  ├─ provisioning        registration of devices
//!                                                  ├─ device              telemetry, commands, twin, methods
//!                                                  ├─ cloud_to_device     commands from services
//!                                                  ├─ feedback            feedback on commands
//!                                                  ├─ file_notifications  completed uploads
//!                                                  ├─ event_receiver      Event Hubs consumers
//!                                                  └─ event_sender        Event Hubs producers
//! ```
//!
//! Invariants:
//! 1. An unauthenticated connection is limited to 8 KiB per frame, a few links and [`AmqpLimits::token_timeout`].
//!    After that, each link is authorized separately.
//! 2. A delivery is accepted only after its content is committed.
//! 3. A device's error, takeover or expired token detaches only its own links. Other devices on the connection are
//!    not affected.
//! 4. Links with pending messages take turns, with a fixed number of messages per turn. A link without credit or a
//!    blocked socket costs only the messages that are already fetched.
//! 5. Event deliveries are pre-settled, because the client tracks its own progress.
//! 6. Every queue is limited (see [`AmqpLimits`]). A full partition pauses reading from the socket.
//! 7. The answer to an attach, detach, end or close means that the change has taken effect (`connection/graceful_close.rs`).
//!
//! A deliberate difference from Azure IoT Hub: a delivered cloud-to-device message stays locked until its link ends.
//! There is no one-minute lock timeout.
#![deny(missing_docs)]

mod address;
mod connection;
mod documents;
mod entity;
mod epoch_receivers;
mod errors;
mod idempotent;
mod incoming;
mod io_loop;
mod limits;
mod links;
mod original_message;
mod outgoing;
mod permissions;
mod refusal_log;
mod start_position;
mod tokens;
mod value_text;
mod wakers;

use std::future::poll_fn;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use fleetline_hub::devices::DeviceGateway;
use fleetline_hub::http::mount::PeerInfo;
use fleetline_hub::provisioning::Registrar;
use fleetline_hub::socket_io::Stream;
use fleetline_hub::stream::Hub;
use fleetline_hub::visible::LastEnqueuedCache;
use tokio::sync::watch;

pub use documents::DOCUMENTS;
pub use fleetline_hub::amqp_event::encode_event;
pub use limits::AmqpLimits;

/// The names and port that the endpoint reports to clients.
#[derive(Clone, Debug)]
pub struct AmqpIdentity {
    /// The Event Hubs-compatible name. The first label of each of the hub's host names is taken too.
    pub hub_name: String,
    /// When the hub was made, in milliseconds since 1970.
    pub created_ms: u64,
    /// The port of AMQP with TLS, for redirecting clients to the endpoint.
    pub port: u16,
    /// Whether consumers also get the hub's own events (twin changes, connections, …). Otherwise they get only
    /// telemetry and senders' events, as in Azure IoT Hub without routes.
    pub shows_hub_events: bool,
}

/// The state that all AMQP connections share.
pub struct AmqpContext {
    /// The way to leaders and into the stream.
    pub gateway: Arc<DeviceGateway>,
    /// The stream: read, resolve and describe must answer for every partition.
    pub hub: Arc<dyn Hub>,
    /// The names and port that the endpoint reports to clients.
    pub identity: AmqpIdentity,
    /// The limits.
    pub limits: AmqpLimits,
    owners: Arc<epoch_receivers::Local>,
    ends: Arc<LastEnqueuedCache>,
    registrar: OnceLock<Arc<dyn Registrar>>,
    count: AtomicUsize,
    stop: watch::Sender<bool>,
}

impl AmqpContext {
    /// Creates the context of a node.
    pub fn new(
        gateway: Arc<DeviceGateway>,
        hub: Arc<dyn Hub>,
        identity: AmqpIdentity,
        limits: AmqpLimits,
    ) -> Arc<AmqpContext> {
        metrics::gauge!("fleetline_amqp_connections_max").set(limits.connections_max as f64);
        let owners = Arc::default();
        let ends = Arc::new(LastEnqueuedCache::new(identity.shows_hub_events));
        let stop = watch::channel(false).0;
        Arc::new(AmqpContext {
            gateway,
            hub,
            identity,
            limits,
            owners,
            ends,
            registrar: OnceLock::new(),
            count: AtomicUsize::new(0),
            stop,
        })
    }

    /// Lets devices register with the provisioning service. Only the first call has an effect.
    pub fn serve_provisioning(&self, registrar: Arc<dyn Registrar>) {
        self.registrar.get_or_init(|| registrar);
    }

    /// The number of open connections.
    pub fn connections(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Closes all connections with an error by which clients go to another node.
    pub fn stop(&self) {
        self.stop.send_replace(true);
    }

    /// Whether an address may give the hub this name.
    fn is_hub(&self, name: &str) -> bool {
        self.names().iter().any(|known| known.eq_ignore_ascii_case(name))
    }

    /// Whether a receiver means the built-in endpoint by this name.
    fn is_built_in(&self, name: &str) -> bool {
        self.is_hub(name) || name.eq_ignore_ascii_case("messages/events")
    }

    /// The hub's accepted names: its event hub name, and the first labels of its host names.
    fn names(&self) -> Vec<String> {
        let settings = self.gateway.hub.settings();
        let mut hosts = vec![&settings.host_name];
        hosts.extend(settings.host_names.iter().chain(&settings.access.host_names));
        let labels = hosts.into_iter().filter_map(|host| host.split('.').next()).map(str::to_owned);
        std::iter::once(self.identity.hub_name.clone()).chain(labels).collect()
    }
}

/// Counts a connection as long as it lives.
struct Counted<'a>(&'a AtomicUsize);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
        metrics::gauge!("fleetline_amqp_connections").decrement(1.0);
    }
}

/// Runs one connection to its end.
pub async fn serve<IO: Stream>(context: Arc<AmqpContext>, io: IO, peer: PeerInfo) {
    if context.count.fetch_add(1, Ordering::Relaxed) >= context.limits.connections_max {
        context.count.fetch_sub(1, Ordering::Relaxed);
        refused("connections_max");
        refusal_log::refused(
            peer.address,
            "connection",
            &"the node has reached its limit of AMQP connections",
        );
        return;
    }
    metrics::gauge!("fleetline_amqp_connections").increment(1.0);
    let _counted = Counted(&context.count);
    let mut connection = Box::new(io_loop::IoLoop::new(context.clone(), io, peer));
    let io_loop::CloseReason(why) = poll_fn(|cx| connection.poll(cx)).await;
    refused(why);
    connection.end().await;
}

/// Counts an ended connection by its reason.
fn refused(reason: &'static str) {
    metrics::counter!("fleetline_amqp_ended_total", "reason" => reason).increment(1);
}

#[cfg(test)]
extern crate self as fleetline_amqp_front;
#[cfg(test)]
#[path = "../tests/front/main.rs"]
mod integration;
