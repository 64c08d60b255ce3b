//! Apache Kafka in KRaft mode, from its Maven artifact: each node is a broker and a controller.
//!
//! Durability: a record is acknowledged once all replicas in sync have it. `kafka` has each of them sync it before, which
//! is the same as our own promise; `kafka-defaults` leaves that to the kernel, as Kafka does unless it is told.

mod client;
pub mod java;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use crate::Outcome;
use crate::load::{Flight, Load, Measured, Phases, Shape, Target, Units, run};
use crate::process::{Servers, free_ports};

use self::client::{Partition, leaders};

const VERSION: &str = "4.1.1";
const TOPIC: &str = "bench";
/// As our own hub has.
const PARTITIONS: usize = 6;
/// Bytes of records that a producer sends together, and how many such units are in flight: as our own eager producer.
const UNIT_BYTES: usize = 60_000;
const UNITS_IN_FLIGHT: usize = 48;
/// Until then the virtual machines are busy with compiling what they run.
const WARM_UP: Duration = Duration::from_secs(30);
/// The JVM options of `kafka-server-start.sh`.
const JAVA: [&str; 6] = [
    "-Xms1G",
    "-Xmx1G",
    "-server",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
];

/// The folder with Kafka's classes, fetched beside the build when it is missing.
///
/// # Errors
/// When Maven can't get them.
fn classes() -> Outcome<PathBuf> {
    let folder = std::env::current_exe()?.with_file_name(format!("../bench-kafka-{VERSION}"));
    if folder.is_dir() {
        return Ok(folder);
    }
    let maven = crate::install::debian("maven", "/usr/bin/mvn")?;
    eprintln!("installing Apache Kafka {VERSION} …");
    let project = tempfile::tempdir()?;
    std::fs::write(
        project.path().join("pom.xml"),
        format!(
            "<project xmlns=\"http://maven.apache.org/POM/4.0.0\"><modelVersion>4.0.0</modelVersion>\
             <groupId>fleetline</groupId><artifactId>bench</artifactId><version>1</version><dependencies><dependency>\
             <groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>{VERSION}</version>\
             </dependency></dependencies></project>"
        ),
    )?;
    let fetched = folder.with_extension("part");
    let output = Command::new(maven)
        .args(["--quiet", "--batch-mode", "dependency:copy-dependencies"])
        .arg(format!("-DoutputDirectory={}", std::path::absolute(&fetched)?.display()))
        .current_dir(project.path())
        .output()?;
    if !output.status.success() {
        return Err(format!("maven: {}", String::from_utf8_lossy(&output.stdout).trim()).into());
    }
    std::fs::rename(fetched, &folder)?;
    Ok(folder)
}

/// The configuration of one node. Nodes are numbered from 1 on.
fn properties(node: usize, data: &Path, clients: &[u16], controllers: &[u16], syncs: bool) -> String {
    let voters: Vec<String> =
        controllers.iter().zip(1..).map(|(port, node)| format!("{node}@127.0.0.1:{port}")).collect();
    let client = clients[node - 1];
    let controller = controllers[node - 1];
    let mut text = format!(
        "process.roles=broker,controller\nnode.id={node}\ncontroller.quorum.voters={}\n\
         listeners=PLAINTEXT://127.0.0.1:{client},CONTROLLER://127.0.0.1:{controller}\n\
         advertised.listeners=PLAINTEXT://127.0.0.1:{client}\ncontroller.listener.names=CONTROLLER\n\
         log.dirs={}\nmin.insync.replicas={}\nnum.partitions={PARTITIONS}\n\
         default.replication.factor={}\noffsets.topic.replication.factor=1\nlog.retention.ms=-1\n",
        voters.join(","),
        data.display(),
        clients.len() / 2 + 1,
        clients.len(),
    );
    if syncs {
        text += "log.flush.interval.messages=1\n";
    }
    text
}

/// Sends units to all partitions in turns.
#[derive(Clone)]
struct Produce {
    partitions: Arc<Vec<Partition>>,
    records: usize,
}

impl Target for Produce {
    async fn send(&self, number: u64) -> Outcome<()> {
        self.partitions[(number % self.partitions.len() as u64) as usize].send(self.records).await
    }

    fn stop_batching(&mut self) {
        self.records = 1;
    }
}

/// The class path with Kafka's server and clients.
pub fn class_path() -> Outcome<String> {
    Ok(classes()?.join("*").display().to_string())
}

/// Starts a cluster, and waits until all its nodes replicate a topic. Returns the nodes' client ports.
pub async fn start(nodes: usize, syncs: bool) -> Outcome<(Servers, Vec<u16>)> {
    let java = crate::install::debian("default-jre-headless", "/usr/bin/java")?;
    let classes = class_path()?;
    eprintln!("  Apache Kafka {VERSION}");
    let mut servers = Servers::new()?;
    let ports = free_ports(2 * nodes)?;
    let (clients, controllers) = ports.split_at(nodes);
    for node in 1..=nodes {
        let file = servers.root().join(format!("n{node}.properties")).display().to_string();
        let data = servers.root().join(format!("n{node}"));
        std::fs::write(&file, properties(node, &data, clients, controllers, syncs))?;
        let format =
            ["kafka.tools.StorageTool", "format", "--cluster-id", "ZmxlZXRsaW5lLWJlbmNoMQ", "--config"];
        let output = Command::new(&java).args(["-cp", &classes]).args(format).arg(&file).output()?;
        if !output.status.success() {
            return Err(format!("kafka: {}", String::from_utf8_lossy(&output.stderr).trim()).into());
        }
        servers.start(&java, JAVA.into_iter().chain(["-cp", &classes, "kafka.Kafka", &file]))?;
    }
    make_topic(clients, &mut servers).await?;
    Ok((servers, clients.to_vec()))
}

/// Appends to a topic with as many replicas as nodes.
pub async fn append(nodes: usize, load: &Load, syncs: bool) -> Outcome<Measured> {
    let (mut servers, clients) = start(nodes, syncs).await?;
    let shape = match load.flight {
        Flight::Eager => {
            let records = UNIT_BYTES / (load.bytes + 8);
            Shape { records_per_unit: records as u64, in_flight: UNITS_IN_FLIGHT }
        }
        Flight::Thousand => Shape::single(1000),
        Flight::One => Shape::single(1),
    };
    let body: Arc<[u8]> = vec![b'x'; load.bytes].into();
    let mut partitions = Vec::new();
    for (number, leader) in (0..).zip(make_topic(&clients, &mut servers).await?) {
        partitions.push(Partition::connect(leader, TOPIC, number, body.clone()).await?);
    }
    let target = Produce { partitions: Arc::new(partitions), records: shape.records_per_unit as usize };
    let mut warming = Units { target: target.clone(), in_flight: shape.in_flight };
    warming.closed(WARM_UP).await?;
    run(load, shape, target, &mut servers).await
}

/// Waits until there is a topic with all its replicas; where its partitions' leaders are.
async fn make_topic(clients: &[u16], servers: &mut Servers) -> Outcome<Vec<SocketAddr>> {
    let address = |port: &u16| SocketAddr::from(([127, 0, 0, 1], *port));
    for client in clients {
        servers.wait_listening(address(client)).await?;
    }
    let mut last = None;
    for _ in 0..300 {
        servers.check()?;
        match leaders(address(&clients[0]), TOPIC, PARTITIONS).await {
            Ok(leaders) => return Ok(leaders),
            Err(error) => last = Some(error.to_string()),
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Err(format!("kafka made no topic: {}", last.unwrap_or_default()).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All nodes name the same voters, and only one that is told so syncs each record.
    #[test]
    fn nodes_know_each_other() {
        let text = |node, syncs| properties(node, Path::new("/data"), &[1, 2, 3], &[4, 5, 6], syncs);
        for node in 1..=3 {
            let text = text(node, true);
            assert!(text.contains("voters=1@127.0.0.1:4,2@127.0.0.1:5,3@127.0.0.1:6\n"), "{text}");
            assert!(text.contains(&format!("listeners=PLAINTEXT://127.0.0.1:{node},")), "{text}");
            assert!(
                text.contains("flush.interval.messages=1\n") && text.contains("insync.replicas=2\n"),
                "{text}"
            );
        }
        assert!(!text(1, false).contains("flush"));
    }
}
