//! Starts the demo's node on free local ports, and waits until it is ready.

use std::net::SocketAddr;
use std::time::Duration;

use fleetline_cli::CliError;
use fleetline_config::{FrontListen, NodeConfig, Period};
use fleetline_node::Node;
use fleetline_telemetry::Metrics;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use crate::ports::{Kind, Ports};
use crate::terminal::Step;
use crate::{DemoArgs, failed};

/// How long the node may take to become ready. It replays its log, and creates certificates at the first start.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// How often the readiness is checked.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A node that is ready.
pub(crate) struct Started {
    pub(crate) node: Node,
    /// Where HTTPS is served.
    pub(crate) https: SocketAddr,
    /// Where MQTT over TLS is served.
    pub(crate) mqtt: SocketAddr,
}

/// Starts the node and waits until it is ready.
///
/// # Errors
/// Why it can't start, and what to do about it.
pub(crate) async fn node(args: &DemoArgs, metrics: Metrics) -> Result<Started, CliError> {
    if !args.workers.join("python").is_dir() {
        return Err(CliError::Failed(format!(
            "there is no {}: Python functions can't run\nhint: `fleetline functions workers install {}` installs it (it \
             needs python3 with venv, npm and their registries), or name another directory with --workers",
            args.workers.join("python").display(),
            args.workers.display()
        )));
    }
    let step = Step::begin("node");
    let is_new = !args.data.join("node.json").exists();
    step.tell(if is_new { "creating a one-node cluster and its certificates" } else { "reading its data" });
    let mut ports = Ports::default();
    let https = match args.https {
        Some(address) => address,
        None => ports.find("HTTPS", Kind::Tcp, 8443)?,
    };
    let http = match args.http {
        Some(address) => address,
        None => ports.find("HTTP", Kind::Tcp, 8088)?,
    };
    let mqtt = ports.find("MQTT", Kind::Both, 8883)?;
    let ops = ports.find("metrics", Kind::Tcp, 4480)?;
    let clients = ports.find("clients", Kind::Udp, 4433)?;
    let peers = ports.find("other nodes", Kind::Tcp, 4434)?;
    let amqp = ports.find("AMQP", Kind::Tcp, 5671)?;
    let kafka = ports.find("Kafka", Kind::Tcp, 9093)?;
    let config = NodeConfig::for_process(None, |config, given| {
        config.data = args.data.clone();
        config.listen = clients;
        config.peer_listen = peers;
        given.add("listen");
        given.add("peer_listen");
        config.ops_listen = ops;
        config.mqtt_listen = FrontListen::At(mqtt);
        config.https_listen = FrontListen::At(https);
        config.http_plain_listen = FrontListen::At(http);
        config.amqp_listen = FrontListen::At(amqp);
        config.kafka_listen = FrontListen::At(kafka);
        config.workers = args.workers.clone();
        // The aircraft send at the same moments. With one partition, their messages share log entries, syncs and
        // function calls, which cost far more than the messages themselves.
        config.partitions = 1;
        // A demo is never rolled back, so the data directory of an earlier release gets the newest features at once.
        config.upgrade_after = Period::from_millis(0);
    });
    let config = config.map_err(|errors| CliError::Usage(format!("configuration:\n{errors}")))?;
    let node = Node::start(config, metrics).await.map_err(|error| explained(&error, args))?;
    if let Err(error) = ready(ops).await {
        node.shutdown().await;
        return Err(error);
    }
    step.done(&format!(
        "{} is ready: MQTT {}, HTTPS {}, HTTP {}, metrics http://{ops}/metrics",
        node.id(),
        mqtt.port(),
        https.port(),
        http.port()
    ));
    Ok(Started { node, https, mqtt })
}

fn explained(error: &fleetline_node::NodeError, args: &DemoArgs) -> CliError {
    failed(format_args!(
        "the node doesn't start: {error}\nhint: is another demo or node running on {}? Choose another directory with \
         --data",
        args.data.display()
    ))
}

/// Waits until the node reports that it is ready. Its `client` directory is written by then.
async fn ready(ops: SocketAddr) -> Result<(), CliError> {
    let give_up = Instant::now() + READY_TIMEOUT;
    loop {
        let answer = readyz(ops).await.unwrap_or_else(|error| error.to_string());
        if answer.starts_with("HTTP/1.1 200") {
            return Ok(());
        }
        if Instant::now() >= give_up {
            let reason = answer.lines().last().unwrap_or_default();
            return Err(failed(format_args!(
                "the node is not ready after {} s: {reason}",
                READY_TIMEOUT.as_secs()
            )));
        }
        sleep(READY_POLL_INTERVAL).await;
    }
}

async fn readyz(ops: SocketAddr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(ops).await?;
    let request = format!("GET /readyz HTTP/1.1\r\nHost: {ops}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    // Limit the read, in case another program answers on this port.
    stream.take(16 << 10).read_to_string(&mut answer).await?;
    Ok(answer)
}
