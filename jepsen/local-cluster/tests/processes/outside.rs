//! A node restarts and serves devices while all its outside services fail, and its health names each of them (P44).
//!
//! Function bindings, linked hubs and SignalR upstreams need workers or clients, and are in
//! `jepsen/interop/functions/outside.js`. OIDC sign-ins are tested in their own crates.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;
use std::{fs, thread};

use fleetline_local_cluster::{
    ClusterOptions, Device, Layout, LocalCluster, NodeAddresses, Place, fleetline_binary, http_get,
};
use serde_json::{Value, json};

#[derive(Clone, Copy, PartialEq)]
enum Failure {
    Unreachable,
    Hanging,
    Refusing,
}

/// The ID and the subject of each service's health issue. An empty subject matches any.
const ISSUES: [(&str, &str); 7] = [
    ("object-store-failing", "objects"),
    ("collector-failing", "otlp"),
    ("oidc-unreachable", "oidc"),
    ("bridge-down", "plant"),
    ("endpoint-failing", "webhook"),
    ("endpoint-failing", "postgres"),
    ("endpoint-failing", "kafka"),
];
/// The same for services whose requests may take a minute or more. The test doesn't wait for them while they hang.
const SLOW_ISSUES: [(&str, &str); 3] =
    [("endpoint-failing", "influxdb"), ("endpoint-failing", "files"), ("workflow-failing", "")];

/// How a server refuses a login: its greeting, and its reply to each message.
type Refusal = (&'static [u8], &'static [&'static [u8]]);

const HTTP: Refusal = (b"", &[b"HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"]);
const MQTT: Refusal = (b"", &[b"\x20\x02\x00\x05"]);
const POSTGRES: Refusal = (b"", &[b"E\0\0\0\x23SFATAL\0C28P01\0Mwrong password\0\0"]);
/// It closes the connection.
const KAFKA: Refusal = (b"", &[b""]);
const SMTP: Refusal = (b"220 mail\r\n", &[b"250-mail\r\n250 AUTH PLAIN\r\n", b"535 wrong password\r\n"]);

/// The addresses of the outside services. Nothing listens there before [`Servers::fail`].
struct Servers {
    http: SocketAddr,
    mqtt: SocketAddr,
    postgres: SocketAddr,
    kafka: SocketAddr,
    smtp: SocketAddr,
}

impl Servers {
    fn reserve() -> Servers {
        let NodeAddresses { client, peer, ops, https, mqtt, .. } = NodeAddresses::free().unwrap();
        Servers { http: https, mqtt, postgres: client, kafka: peer, smtp: ops }
    }

    /// The command line's prefix that names the object store and the collector.
    fn environment(&self) -> Vec<String> {
        let words = format!(
            "env NO_PROXY=127.0.0.1 FLEETLINE_OBJECTS=s3://bucket/hub AWS_ENDPOINT_URL=http://{0} AWS_ALLOW_HTTP=true \
             AWS_ACCESS_KEY_ID=id AWS_SECRET_ACCESS_KEY=key AWS_REGION=us-east-1 OTEL_EXPORTER_OTLP_ENDPOINT=http://{0}",
            self.http
        );
        words.split_whitespace().map(str::to_owned).collect()
    }

    /// Writes a hub file that uses all other services, and returns its path.
    fn write_hub_file(&self, directory: &Path) -> String {
        let Servers { http, mqtt, postgres, kafka, smtp } = self;
        let endpoints = json!({
            "webhook": { "kind": "webhook", "url": format!("http://{http}/hook") },
            "influxdb": { "kind": "influxdb", "url": format!("http://{http}/write?db=plant") },
            "postgres": {
                "kind": "postgres", "url": format!("postgres://hub@{postgres}/plant?sslmode=disable"),
                "password": "secret", "table": "power",
            },
            "kafka": { "kind": "kafka", "brokers": [kafka.to_string()], "topic": "telemetry", "tls": false },
            "files": {
                "kind": "files", "containerName": "lake", "encoding": "json", "batchFrequencyInSeconds": 1,
                "connectionString": format!("AccountName=a;AccountKey=a2V5;BlobEndpoint=http://{http}/a"),
            },
        });
        let route = |name: &String| json!({ "name": name, "endpointNames": [name], "select": "$connectionDeviceId AS device" });
        let routes: Vec<Value> = endpoints.as_object().unwrap().keys().map(route).collect();
        let mail_server = json!({
            "kind": "smtp", "host": "127.0.0.1", "port": smtp.port(), "security": "none",
            "from": "hub@example.com", "username": "hub", "password": "secret",
        });
        let hub = json!({
            "oidc": { "issuer": format!("http://{http}/realm") },
            "mqtt-bridges": { "plant": { "address": format!("mqtt://{mqtt}"), "to": [{ "filter": "site/#" }] } },
            "routing": { "endpoints": endpoints, "routes": routes },
            "workflow-apps": { "alerts": { "source": "alerts", "connections": { "office365": mail_server } } },
        });
        let mail = json!({
            "host": { "connection": { "referenceName": "office365" } },
            "method": "post", "path": "/v2/Mail", "retryPolicy": { "type": "none" },
            "body": { "To": "ops@example.com", "Subject": "Hello", "Body": "Hello" },
        });
        let workflow = json!({ "definition": {
            "triggers": { "Tick": { "type": "Recurrence", "recurrence": { "frequency": "Second", "interval": 5 } } },
            "actions": { "Mail": { "type": "ApiConnection", "inputs": mail } },
        } });
        fs::create_dir_all(directory.join("alerts/mail")).unwrap();
        fs::write(directory.join("alerts/mail/workflow.json"), workflow.to_string()).unwrap();
        fs::write(directory.join("hub.json"), hub.to_string()).unwrap();
        directory.join("hub.json").display().to_string()
    }

    /// Starts the servers. They run until the test's process ends.
    fn fail(&self, failure: Failure) {
        if failure == Failure::Unreachable {
            return;
        }
        let Servers { http, mqtt, postgres, kafka, smtp } = *self;
        for (address, refusal) in
            [(http, HTTP), (mqtt, MQTT), (postgres, POSTGRES), (kafka, KAFKA), (smtp, SMTP)]
        {
            let listener = TcpListener::bind(address).unwrap();
            let refusal = (failure == Failure::Refusing).then_some(refusal);
            thread::spawn(move || {
                for stream in listener.incoming().flatten() {
                    thread::spawn(move || serve(stream, refusal));
                }
            });
        }
    }
}

/// Refuses the client, or says nothing, and then waits until it leaves.
fn serve(mut stream: TcpStream, refusal: Option<Refusal>) -> io::Result<u64> {
    if let Some((greeting, replies)) = refusal {
        stream.write_all(greeting)?;
        for reply in replies {
            if stream.read(&mut [0; 4096])? > 0 {
                stream.write_all(reply)?;
            }
        }
        stream.shutdown(Shutdown::Write)?;
    }
    io::copy(&mut stream, &mut io::sink())
}

fn restart_with(failure: Failure) {
    let servers = Servers::reserve();
    let directory = tempfile::tempdir().unwrap();
    let place = Place { enter: servers.environment(), ..Place::plain(directory.path().join("node")) };
    let layout = Layout { places: vec![place], ..Layout::plain(fleetline_binary().unwrap()) };
    let mut cluster = LocalCluster::start_at(&ClusterOptions { nodes: 1, partitions: 1 }, layout).unwrap();
    cluster.fleetline(&["apply", &servers.write_hub_file(directory.path())]).unwrap();
    let device = Device::create(&cluster, "meter").unwrap();

    let node = cluster.node(0);
    node.kill().unwrap();
    servers.fail(failure);
    node.start(&[]).unwrap();
    node.wait_ready().unwrap();

    let mut missing = ISSUES.to_vec();
    if failure != Failure::Hanging {
        missing.extend(SLOW_ISSUES);
    }
    while !missing.is_empty() {
        device.connect(node.addresses(), Duration::from_secs(600)).unwrap().publish("{}").unwrap();
        let issues: Vec<Value> =
            serde_json::from_str(&http_get(node.addresses().ops, "/health").unwrap().1).unwrap();
        missing.retain(|&(id, subject)| {
            !issues
                .iter()
                .any(|found| found["id"] == id && (subject.is_empty() || found["subject"] == subject))
        });
        eprintln!("not reported yet: {missing:?}");
        thread::sleep(Duration::from_secs(2));
    }
}

#[test]
fn unreachable_services_stop_nothing_and_are_reported() {
    restart_with(Failure::Unreachable);
}

#[test]
fn hanging_services_stop_nothing_and_are_reported() {
    restart_with(Failure::Hanging);
}

#[test]
fn refusing_services_stop_nothing_and_are_reported() {
    restart_with(Failure::Refusing);
}
