//! The group `kafka`: Apache Kafka's own Java producer and consumer against Fleetline and against Apache Kafka.
//!
//! Both systems have three nodes and get the same client (`Bench.java`), without TLS. The client creates its topic.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use super::{WARM_UP, class_path, start};
use crate::load::Measured;
use crate::process::Servers;
use crate::report::Line;
use crate::{Arguments, Outcome, Report, System, disk, fleetline, install, mqtt};

const NODES: usize = 3;
/// The cases, and what `Bench.java` does in each.
const CASES: [(&str, &str); 2] = [("java-produce-100B-r3", "produce"), ("java-consume-100B-r3", "consume")];
const SYSTEMS: [System; 3] = [System::Fleetline, System::Kafka, System::KafkaDefaults];
/// Batches are as large as those of Fleetline's own producer. Everything else is the client's default.
const CLIENT_PROPERTIES: &str = "acks=all\nbatch.size=65536\n";

/// Runs the cases that were asked for.
///
/// # Errors
/// When nobody reads the output.
pub async fn run(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    for (case, mode) in CASES.into_iter().filter(|(case, _)| arguments.wants(case)) {
        for system in arguments.turns(case, &SYSTEMS) {
            let measured = measure(system, mode, arguments.duration()).await;
            report.print(Line::of(case, system.name(), system.durability(NODES), measured))?;
        }
    }
    Ok(())
}

async fn measure(system: System, mode: &str, duration: Duration) -> Outcome<Measured> {
    // Running a source file needs the compiler.
    install::debian("default-jdk-headless", "/usr/bin/javac")?;
    let (mut servers, connection) = match system {
        System::Fleetline => start_fleetline().await?,
        _ => {
            let (servers, ports) = start(NODES, system == System::Kafka).await?;
            (servers, format!("bootstrap.servers=127.0.0.1:{}\n", ports[0]))
        }
    };
    let (source, properties) = (servers.root().join("Bench.java"), servers.root().join("client.properties"));
    std::fs::write(&source, include_str!("Bench.java"))?;
    std::fs::write(&properties, connection + CLIENT_PROPERTIES)?;
    let mut client = Command::new("/usr/bin/java");
    client.args(["-Xmx1G", "-cp", &class_path()?]).arg(source).arg(properties).arg(mode);
    client.args([WARM_UP, duration].map(|time| time.as_secs().to_string()));
    watch(client, &mut servers).await
}

/// Starts a hub, and returns the client properties that connect to it.
async fn start_fleetline() -> Outcome<(Servers, String)> {
    let mut cluster = fleetline::start(NODES, fleetline::partitions(), &["--kafka-plain-listen"]).await?;
    let (owner, _) = mqtt::hub::owner(&mut cluster).await?;
    let properties = format!(
        "bootstrap.servers={}\nsecurity.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\n\
         sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
         username=\"$ConnectionString\" password=\"{}\";\n",
        cluster.listeners[0][0],
        owner.connection_string(),
    );
    Ok((cluster.servers, properties))
}

/// Runs the client, and measures the servers between its two lines of output.
async fn watch(mut client: Command, servers: &mut Servers) -> Outcome<Measured> {
    let disk_syncs_per_s = Some(disk::syncs_per_s(servers.root())?);
    let log = servers.root().join("client.log");
    client.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(std::fs::File::create(&log)?);
    let mut child = client.kill_on_drop(true).spawn()?;
    let mut lines = BufReader::new(child.stdout.take().ok_or("the Java client has no output")?).lines();
    let mut started = None;
    while let Some(line) = lines.next_line().await? {
        if line == "start" {
            started = Some((servers.cpu_seconds()?, Instant::now()));
        } else if let Some((records, (cpu_before, begun))) = line.strip_prefix("done ").zip(started) {
            let (records, seconds) = (records.parse::<f64>()?, begun.elapsed().as_secs_f64());
            return Ok(Measured {
                per_s: records / seconds,
                cpu_s_per_million: (servers.cpu_seconds()? - cpu_before) / records * 1e6,
                rss_mib: servers.rss_mib()?,
                disk_syncs_per_s,
                ..Measured::default()
            });
        }
    }
    Err(format!("the Java client failed: {}", exception(&log)?).into())
}

/// The client's log without stack frames.
fn exception(log: &Path) -> Outcome<String> {
    let text = std::fs::read_to_string(log)?;
    Ok(text.lines().filter(|line| !line.starts_with(['\t', ' '])).collect::<Vec<_>>().join("; "))
}
