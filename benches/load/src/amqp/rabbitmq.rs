//! RabbitMQ with its AMQP 1.0 plugin: one node, a quorum queue for each partition.
//!
//! The package's service isn't used. A port mapper of its own belongs to the processes, so nothing stays behind.

use std::net::SocketAddr;
use std::path::Path;

use serde_json::json;

use super::connection::Access;
use super::{Broker, PARTITIONS, devices};
use crate::Outcome;
use crate::growth::grown;
use crate::install::debian;
use crate::mqtt::brokers::Certificate;
use crate::mqtt::dial::{self, HOST};
use crate::process::{Servers, free_ports};

const USER: &str = "bench";

/// Starts it.
///
/// # Errors
/// When it can't be installed or doesn't listen.
pub async fn start(tls: bool) -> Outcome<Broker> {
    let program = debian("rabbitmq-server", "/usr/lib/rabbitmq/bin/rabbitmq-server")?;
    let mut servers = Servers::new()?;
    let ports = free_ports(3)?;
    let address = SocketAddr::from(([127, 0, 0, 1], ports[0]));
    let mapper = ports[1].to_string();
    let root = servers.root().to_owned();
    let place = |name: &str| root.join(name).display().to_string();
    let certificate = Certificate::make(&root)?;
    std::fs::write(root.join("definitions.json"), definitions())?;
    std::fs::write(root.join("plugins"), "[rabbitmq_amqp1_0].")?;
    std::fs::write(root.join("rabbitmq.conf"), configuration(address, tls.then_some(&certificate), &root))?;
    servers.start(Path::new("/usr/bin/epmd"), ["-port", &mapper, "-address", "127.0.0.1"])?;
    let environment = [
        // Its cookie lies there.
        ("HOME", root.display().to_string()),
        ("ERL_EPMD_PORT", mapper.clone()),
        ("ERL_EPMD_ADDRESS", "127.0.0.1".to_owned()),
        ("RABBITMQ_NODENAME", "bench@localhost".to_owned()),
        ("RABBITMQ_DIST_PORT", ports[2].to_string()),
        ("RABBITMQ_MNESIA_BASE", place("mnesia")),
        ("RABBITMQ_LOG_BASE", place("log")),
        ("RABBITMQ_LOGS", "-".to_owned()),
        ("ERL_CRASH_DUMP", place("crash")),
        ("RABBITMQ_CONFIG_FILE", place("rabbitmq.conf")),
        ("RABBITMQ_ENABLED_PLUGINS_FILE", place("plugins")),
        // The script becomes the server instead of watching over it.
        ("RUNNING_UNDER_SYSTEMD", "true".to_owned()),
    ];
    let assignments = environment.map(|(name, value)| format!("{name}={value}"));
    let arguments = assignments.into_iter().chain([program.display().to_string()]);
    servers.start(Path::new("/usr/bin/env"), arguments)?;
    servers.wait_listening(address).await?;
    let queue = |number: usize| format!("/amq/queue/{}", queue(number));
    Ok(Broker {
        access: Access {
            address,
            tls: tls.then(|| dial::trust(&certificate.pem)).transpose()?,
            host: HOST.to_owned(),
            login: Some((USER.to_owned(), USER.to_owned())),
        },
        servers,
        targets: (0..devices()).map(|device| queue(device % grown(PARTITIONS))).collect(),
        sources: (0..grown(PARTITIONS)).map(queue).collect(),
    })
}

fn queue(number: usize) -> String {
    format!("q{number}")
}

fn definitions() -> String {
    let queues = (0..grown(PARTITIONS)).map(|number| {
        json!({
            "name": queue(number), "vhost": "/", "durable": true, "auto_delete": false,
            "arguments": { "x-queue-type": "quorum" },
        })
    });
    json!({
        "users": [{ "name": USER, "password": USER, "tags": "" }],
        "vhosts": [{ "name": "/" }],
        "permissions": [{ "user": USER, "vhost": "/", "configure": ".*", "write": ".*", "read": ".*" }],
        "queues": queues.collect::<Vec<_>>(),
    })
    .to_string()
}

fn configuration(address: SocketAddr, certificate: Option<&Certificate>, root: &Path) -> String {
    let definitions = format!("load_definitions = {}\n", root.join("definitions.json").display());
    match certificate {
        None => format!("listeners.tcp.1 = {address}\n{definitions}"),
        Some(certificate) => format!(
            "listeners.tcp = none\nlisteners.ssl.1 = {address}\nssl_options.certfile = {}\n\
             ssl_options.keyfile = {}\nssl_options.verify = verify_none\n\
             ssl_options.fail_if_no_peer_cert = false\n{definitions}",
            certificate.file.display(),
            certificate.key_file.display(),
        ),
    }
}
