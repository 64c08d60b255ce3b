//! Starts and stops the MQTT, HTTP, AMQP and Kafka front ends of this node.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fleetline_amqp_frontend::{self as amqp, AmqpContext, AmqpIdentity};
use fleetline_http_frontend::{self as http, HttpContext, HttpLimits, ObjectFront};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::connections::Connections;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_hub::devices::ingest::{Ingest, IngestOptions};
use fleetline_hub::devices::{DeviceGateway, revocation};
use fleetline_hub::http::mount::{HttpMount, PeerInfo};
use fleetline_hub::outbound;
use fleetline_hub::provisioning::Registrar;
use fleetline_hub::stream::Hub;
use fleetline_kafka_frontend::{self as kafka, KafkaFront};
use fleetline_listener::listen::{
    self, ConnectionLimits, HANDSHAKES_MAX, HTTP_PLAIN, Listening, MQTT_QUIC, Tls,
};
use fleetline_listener::tls;
use fleetline_mqtt_frontend::{self as mqtt, MqttContext};
use fleetline_runtime::discards::DiscardCheck;
use fleetline_topics_service::Topics;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::error::NodeError;
use crate::memory::sizes::Sizes;
use crate::pki::certificates::Certificates;
use crate::two_hubs::refuse_clients::Gate;
use crate::wiring::listeners::{AMQP_PORT, Listeners};
use crate::wiring::mqtt_quic::MqttQuic;

/// The Event Hubs-compatible name of the hub's stream. The first label of the host name works too.
const EVENT_HUB: &str = "messages/events";
/// How often abandoned parts of uploads are removed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1800);
/// How long the last connections may take to close at shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the node then waits for the last QUIC packets to leave.
const QUIC_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay between closing two connections at shutdown. Each client then logs in at another node, which must not be
/// overloaded.
const CLOSE_INTERVAL: Duration = Duration::from_millis(1);

/// The dependencies of the front ends.
pub(crate) struct FrontendParts<'a> {
    pub(crate) certs: &'a Certificates,
    pub(crate) devices: Arc<dyn DeviceHub>,
    /// The device connections, through which leaders reach devices.
    pub(crate) connections: Arc<Connections>,
    /// Answers for every partition.
    pub(crate) stream: Arc<dyn Hub>,
    pub(crate) objects: Option<Arc<ObjectFront>>,
    /// Knows whether outbound activity is paused.
    pub(crate) cluster: Arc<dyn Cluster>,
    /// When the hub was created, in milliseconds since 1970.
    pub(crate) made_ms: u64,
    /// The port to which AMQP clients are redirected.
    pub(crate) amqp_port: Option<u16>,
    /// The HTTP routes of the services, in order of precedence.
    pub(crate) mounts: Vec<Arc<dyn HttpMount>>,
    pub(crate) discards: DiscardCheck,
    /// For MQTT clients that are not devices.
    pub(crate) topics: Arc<Topics>,
    /// For devices that register.
    pub(crate) registrar: Arc<dyn Registrar>,
    pub(crate) kafka: Arc<KafkaFront>,
    /// `None` if MQTT over QUIC is off.
    pub(crate) mqtt_quic: Option<MqttQuic>,
    pub(crate) sizes: Sizes,
    pub(crate) gate: Arc<Gate>,
}

/// An open port of a front end.
struct Port {
    listener: TcpListener,
    /// The name in metrics.
    name: &'static str,
    tls: Option<Arc<rustls::ServerConfig>>,
}

impl Port {
    fn plain(listener: Option<TcpListener>, name: &'static str) -> Option<Port> {
        listener.map(|listener| Port { listener, name, tls: None })
    }

    /// Calls `config` only if the port is open.
    fn over_tls(
        listener: Option<TcpListener>,
        name: &'static str,
        config: impl FnOnce() -> Result<Arc<rustls::ServerConfig>, NodeError>,
    ) -> Result<Option<Port>, NodeError> {
        let Some(listener) = listener else { return Ok(None) };
        Ok(Some(Port { listener, name, tls: Some(config()?) }))
    }
}

/// The running front ends.
pub(crate) struct Frontends {
    connections: Arc<Connections>,
    places: Arc<ConnectionLimits>,
    gate: Arc<Gate>,
    wait_for_rsa: Option<listen::WaitForRsa>,
    mqtt: Arc<MqttContext>,
    amqp: Arc<AmqpContext>,
    /// One task per port. It runs until the port is closed and its connections have ended.
    listeners: JoinSet<()>,
    /// Held by each open port.
    ports: (mpsc::Sender<()>, mpsc::Receiver<()>),
    /// Background tasks of the front ends.
    others: JoinSet<()>,
    /// The tasks that append records. They stop last.
    ingest: JoinSet<()>,
    quic: Option<quinn::Endpoint>,
}

impl Frontends {
    /// Starts the ingest, and accepts connections on every open port. Also returns the HTTP front end, for connections in
    /// memory.
    pub(crate) fn start(
        doors: Listeners,
        parts: FrontendParts<'_>,
    ) -> Result<(Frontends, Arc<HttpContext>), NodeError> {
        let FrontendParts { certs, devices: hub, connections, objects, registrar, sizes, .. } = parts;
        let (ingest, tasks) = Ingest::start(&hub, &connections, IngestOptions::default());
        let gateway = Arc::new(DeviceGateway { hub: hub.clone(), connections: connections.clone(), ingest });
        let identity = AmqpIdentity {
            hub_name: EVENT_HUB.to_owned(),
            created_ms: parts.made_ms,
            port: parts.amqp_port.unwrap_or(AMQP_PORT),
            shows_hub_events: false,
        };
        let mut frontends = Frontends {
            connections,
            places: doors.places,
            gate: parts.gate,
            wait_for_rsa: certs.wait_for_rsa(),
            mqtt: MqttContext::new(gateway.clone(), sizes.mqtt()),
            amqp: AmqpContext::new(gateway.clone(), parts.stream, identity, sizes.amqp()),
            listeners: JoinSet::new(),
            ports: mpsc::channel(1),
            others: JoinSet::new(),
            ingest: tasks,
            quic: None,
        };
        frontends.mqtt.serve_topics(parts.topics);
        frontends.mqtt.open_topics_to(doors.mqtt_open_networks);
        frontends.amqp.serve_provisioning(registrar.clone());
        frontends.mqtt.serve_provisioning(registrar);
        frontends.others.spawn(frontends.gate.clone().control_listeners(frontends.places.clone()));
        frontends.others.spawn(sweep(objects.clone(), parts.cluster));
        frontends.others.spawn(revocation::follow(hub.clone(), frontends.connections.clone()));
        frontends.others.spawn(fleetline_hub::edge_gateways::follow(hub.clone()));
        frontends.start_mqtt(doors.mqtt, doors.mqtt_plain, parts.mqtt_quic, certs, &hub)?;
        let amqp = frontends.amqp.clone();
        let over_tls = Port::over_tls(doors.amqp, "amqp", || tls_of(certs, &[], "amqp_listen"))?;
        let ports = [over_tls, Port::plain(doors.amqp_plain, "amqp-plain")];
        frontends.listen(&hub, ports, &amqp, amqp::serve, amqp::serve);
        frontends.start_kafka(doors.kafka, doors.kafka_plain, certs, &hub, parts.kafka)?;
        let mqtt = frontends.mqtt.clone();
        let (mqtt_gate, amqp_gate) = (frontends.gate.clone(), frontends.gate.clone());
        let context = HttpContext {
            gateway,
            objects,
            websocket: Arc::new(move |stream| {
                let peer = stream.peer().clone();
                Box::pin(mqtt_gate.guard(mqtt::serve(mqtt.clone(), stream, peer)))
            }),
            amqp_websocket: Some(Arc::new(move |stream| {
                let peer = stream.peer().clone();
                Box::pin(amqp_gate.guard(amqp::serve(amqp.clone(), stream, peer)))
            })),
            mounts: parts.mounts,
            discards: parts.discards,
            limits: HttpLimits {
                proxies: doors.proxies,
                strict_transport: doors.strict_transport,
                ..HttpLimits::default()
            },
        };
        let context = Arc::new(context);
        let over_tls =
            Port::over_tls(doors.https, "https", || tls_of(certs, &[b"http/1.1"], "https_listen"))?;
        let ports = [over_tls, Port::plain(doors.http_plain, HTTP_PLAIN)];
        frontends.listen(&hub, ports, &context, http::serve_unencrypted, http::serve);
        Ok((frontends, context))
    }

    /// Accepts connections on a front end's open ports until the node stops. `serve` and `serve_tls` run one connection each.
    fn listen<C, P, T, PF, TF>(
        &mut self,
        hub: &Arc<dyn DeviceHub>,
        ports: [Option<Port>; 2],
        context: &Arc<C>,
        serve: P,
        serve_tls: T,
    ) where
        C: Send + Sync + 'static,
        P: Fn(Arc<C>, TcpStream, PeerInfo) -> PF + Copy + Send + 'static,
        T: Fn(Arc<C>, Tls, PeerInfo) -> TF + Copy + Send + 'static,
        PF: Future<Output = ()> + Send + 'static,
        TF: Future<Output = ()> + Send + 'static,
    {
        for Port { listener, name, tls } in ports.into_iter().flatten() {
            let (for_plain, for_tls) = (context.clone(), context.clone());
            // HTTP asks the gate for each request instead.
            let gate = if name.starts_with("http") { Gate::always_open() } else { self.gate.clone() };
            let tls_gate = gate.clone();
            let accepting = listen::accept(
                self.places.clone(),
                self.wait_for_rsa.clone(),
                Listening { hub: hub.clone(), tls, name, handshakes_max: HANDSHAKES_MAX },
                listener,
                self.connections.closing().shutting(),
                move |socket: TcpStream, peer: PeerInfo| gate.guard(serve(for_plain.clone(), socket, peer)),
                move |socket: Tls, peer: PeerInfo| tls_gate.guard(serve_tls(for_tls.clone(), socket, peer)),
            );
            let port = self.ports.0.clone();
            self.listeners.spawn(async move {
                let mut connections = accepting.await;
                drop(port);
                while connections.join_next().await.is_some() {}
            });
        }
    }

    fn start_mqtt(
        &mut self,
        over_tls: Option<TcpListener>,
        plain: Option<TcpListener>,
        quic: Option<MqttQuic>,
        certs: &Certificates,
        hub: &Arc<dyn DeviceHub>,
    ) -> Result<(), NodeError> {
        let address = over_tls.as_ref().map(TcpListener::local_addr).transpose();
        let address = address.map_err(|error| NodeError::listen("mqtt_listen", error))?;
        let over_tls = Port::over_tls(over_tls, "mqtt", || tls_of(certs, &[], "mqtt_listen"))?;
        let context = self.mqtt.clone();
        self.listen(
            hub,
            [Port::plain(plain, "mqtt-plain"), over_tls],
            &context,
            mqtt::serve,
            mqtt::serve_tls,
        );
        if let (Some(address), Some(quic)) = (address, quic) {
            self.start_quic(address, &quic, &*tls_of(certs, &[], "mqtt_listen")?, hub);
        }
        Ok(())
    }

    /// Starts MQTT over QUIC on the same port number as TCP. The node also starts if that UDP port is in use.
    fn start_quic(
        &mut self,
        address: SocketAddr,
        quic: &MqttQuic,
        tls: &rustls::ServerConfig,
        hub: &Arc<dyn DeviceHub>,
    ) {
        let endpoint = match quic.open(address, tls) {
            Ok(endpoint) => endpoint,
            Err(error) => return tracing::warn!(%address, %error, "mqtt over quic is off"),
        };
        tracing::info!(%address, "listening for MQTT over QUIC (UDP)");
        self.quic = Some(endpoint.clone());
        let (context, gate, settings) = (self.mqtt.clone(), self.gate.clone(), quic.settings);
        self.listeners.spawn(listen::accept_quic(
            self.places.clone(),
            Listening { hub: hub.clone(), tls: None, name: MQTT_QUIC, handshakes_max: HANDSHAKES_MAX },
            endpoint,
            self.connections.closing().shutting(),
            move |connection, stream, peer, moves| {
                gate.guard(mqtt::serve_quic(context.clone(), settings, connection, stream, peer, moves))
            },
        ));
    }

    fn start_kafka(
        &mut self,
        over_tls: Option<TcpListener>,
        plain: Option<TcpListener>,
        certs: &Certificates,
        hub: &Arc<dyn DeviceHub>,
        front: Arc<KafkaFront>,
    ) -> Result<(), NodeError> {
        let over_tls = Port::over_tls(over_tls, "kafka", || tls_of(certs, &[], "kafka_listen"))?;
        self.listen(
            hub,
            [over_tls, Port::plain(plain, "kafka-plain")],
            &front,
            |front, socket, peer| kafka::serve(front, kafka::Listener::Plain, socket, peer),
            |front, socket, peer| kafka::serve(front, kafka::Listener::Tls, socket, peer),
        );
        self.others.spawn(front.run());
        Ok(())
    }

    /// Waits until an ingest task ends, which is a fatal error, and returns the reason.
    pub(crate) async fn ingest_ended(&mut self) -> String {
        first_end(&mut self.ingest).await
    }

    /// Closes all ports and rejects new logins. Existing connections stay open.
    pub(crate) async fn close_ports(&mut self) {
        self.connections.closing().shut();
        self.ports.0 = mpsc::channel(1).0;
        while self.ports.1.recv().await.is_some() {}
    }

    /// Closes the connections one by one over at most `spread`, and waits briefly for the last.
    pub(crate) async fn shutdown(mut self, spread: Duration) {
        let count = u32::try_from(self.connections.len() + self.amqp.connections()).unwrap_or(u32::MAX);
        self.connections.end(spread.min(CLOSE_INTERVAL.saturating_mul(count))).await;
        let ended = async {
            while self.listeners.join_next().await.is_some() {}
            // Connections over WebSocket.
            while self.mqtt.connections() + self.amqp.connections() > 0 {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        if tokio::time::timeout(CLOSE_TIMEOUT, ended).await.is_err() {
            let left = self.mqtt.connections() + self.amqp.connections();
            tracing::info!(left, "connections did not end in time");
        }
        self.listeners.shutdown().await;
        if let Some(endpoint) = self.quic.take() {
            endpoint.close(0u32.into(), b"");
            drop(tokio::time::timeout(QUIC_DRAIN_TIMEOUT, endpoint.wait_idle()).await);
        }
        self.others.shutdown().await;
        self.ingest.shutdown().await;
    }
}

/// Waits until one of these tasks ends, and returns the reason. Never returns if there are no tasks.
async fn first_end(tasks: &mut JoinSet<()>) -> String {
    match tasks.join_next().await {
        Some(Ok(())) => "it returned".to_owned(),
        Some(Err(error)) => error.to_string(),
        None => std::future::pending().await,
    }
}

/// The TLS configuration of a front end. Each handshake uses the current certificate.
fn tls_of(
    certs: &Certificates,
    alpn: &[&[u8]],
    key: &'static str,
) -> Result<Arc<rustls::ServerConfig>, NodeError> {
    let (chain, private) = certs.front_pem();
    let config = tls::server_config(&chain, &private, alpn).map_err(|error| NodeError::listen(key, error))?;
    Ok(certs.of_front(&config))
}

/// Removes the blocks of uploads that were never committed. Every node does this, which is harmless with a shared store.
async fn sweep(objects: Option<Arc<ObjectFront>>, cluster: Arc<dyn Cluster>) {
    let Some(objects) = objects else { return };
    let mut ticks = tokio::time::interval(SWEEP_INTERVAL);
    loop {
        ticks.tick().await;
        // A restored copy may share its store with the live hub. At time 0 nothing is old, so files are only counted.
        let now_ms = if outbound::is_paused(cluster.as_ref()) { 0 } else { cluster.devices().now_ms() };
        objects.sweep(now_ms).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A task that panics is reported with its message. Nothing is reported while all tasks run.
    #[tokio::test]
    async fn a_task_that_ends_is_seen() {
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let mut tasks = JoinSet::new();
        tasks.spawn(std::future::pending());
        tasks.spawn(async move {
            drop(stopped.await);
            panic!("no batch any more");
        });
        assert!(futures::poll!(std::pin::pin!(first_end(&mut tasks))).is_pending());
        stop.send(()).unwrap();
        assert!(first_end(&mut tasks).await.contains("no batch any more"));
        let mut none = JoinSet::new();
        assert!(futures::poll!(std::pin::pin!(first_end(&mut none))).is_pending());
    }
}
