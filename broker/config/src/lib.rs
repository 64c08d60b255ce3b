//! The options of a node: loading, validation, and printing the effective configuration.
//!
//! The sources are a TOML file, `FLEETLINE_*` variables and flags, and later sources override earlier ones. All errors are
//! reported together. Each names the key, the value and what would be valid. Unknown keys are errors.
//!
//! `broker/server` defines the flags.
#![deny(missing_docs)]

mod certificates;
mod data_key;
mod derived_defaults;
mod descriptions;
mod development;
mod help;
mod kafka;
mod listen;
mod load;
mod object_store;
mod public_address;
mod quantity;
mod seeds;
mod unknown_names;
mod validate;

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

pub use data_key::KeySource;
pub use derived_defaults::Given;
pub use help::OptionHelp;
pub use listen::FrontListen;
pub use load::variable_value;
pub use object_store::ObjectPlace;
pub use quantity::{ByteSize, Period, QuantityError};

/// The options of a node. Durations look like `"1.5s"`, and sizes like `"64 MiB"`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeConfig {
    /// The data directory.
    pub data: PathBuf,
    /// A hub file that the node applies before it reports ready. Empty: none.
    pub apply: PathBuf,
    /// Whether that hub file may have new keys that are shorter than the minimum.
    pub apply_allow_short_keys: bool,
    /// Where clients connect (QUIC, UDP).
    pub listen: SocketAddr,
    /// Where other nodes connect (TCP).
    pub peer_listen: SocketAddr,
    /// Where metrics and health are served (HTTP, without authentication: keep it on loopback).
    pub ops_listen: SocketAddr,
    /// Whether `ops_listen` is outside loopback on purpose, so that the node logs no warning.
    pub ops_exposed: bool,
    /// Where devices connect with MQTT over TLS (TCP) and over QUIC (UDP, same port).
    pub mqtt_listen: FrontListen,
    /// Whether `mqtt_listen` also accepts QUIC.
    pub mqtt_quic: bool,
    /// The silence after which the node pings an MQTT client over QUIC. Zero: never.
    pub mqtt_quic_ping: Period,
    /// Where devices connect with MQTT without TLS.
    pub mqtt_plain_listen: FrontListen,
    /// Where HTTPS and WebSocket are served, to devices and services.
    pub https_listen: FrontListen,
    /// Where HTTP and WebSocket are served without TLS.
    pub http_plain_listen: FrontListen,
    /// Where devices, services and Event Hubs consumers connect with AMQP over TLS.
    pub amqp_listen: FrontListen,
    /// Where they connect with AMQP without TLS.
    pub amqp_plain_listen: FrontListen,
    /// Where Kafka clients connect with TLS.
    pub kafka_listen: FrontListen,
    /// Where Kafka clients connect without TLS.
    pub kafka_plain_listen: FrontListen,
    /// The host, or `host:port`, that Kafka clients are told for this node. Empty: this node's host, or the hub's name
    /// with `kafka_single_address`.
    pub kafka_advertise: String,
    /// Whether Kafka clients reach all nodes through one address, and therefore see a single broker.
    pub kafka_single_address: bool,
    /// The addresses and networks of load balancers in front of this node, which are trusted to report the client's address.
    pub proxies: String,
    /// The networks that destinations in hub settings may be in. Empty: all but link-local addresses.
    pub outbound_networks: String,
    /// The maximum number of concurrent connections from one address. 0: half of all connections.
    pub connections_per_address: u32,
    /// The maximum number of connections of devices and services. 0: as many as memory and open files allow.
    pub connections_max: u32,
    /// The hub's name in connection strings, certificates and tokens. Empty: `advertise` if that is a name, otherwise
    /// `localhost`.
    pub hub_name: String,
    /// Additional host names and addresses, for the node's certificate, tokens and user names.
    pub host_names: String,
    /// The ports that clients use where they differ from the listening ports, like `https=8443, mqtt=18883`.
    pub public_ports: String,
    /// The host name or address at which clients and nodes reach this node. Empty: the address of `listen`.
    pub advertise: String,
    /// The initial nodes of a new cluster (`host:port` of `listen`). All start with the same list, and need no token. Empty:
    /// a new node creates its own cluster.
    pub seeds: String,
    /// With `seeds`: the file from `fleetline cluster prepare`, which is the same on all nodes.
    pub cluster_key: PathBuf,
    /// With `seeds`: an id that changes when the node's pod or container is created again. Empty: none.
    pub instance_id: String,
    /// Failure zone; replicas are spread over zones. Empty: none.
    pub zone: String,
    /// The CAs (PEM) of an external PKI, trusted for nodes and clients. Empty: the cluster's own CA.
    pub tls_authority: PathBuf,
    /// This node's certificate (PEM) from the external PKI, followed by any intermediate certificates.
    pub tls_certificate: PathBuf,
    /// Its private key (PEM).
    pub tls_key: PathBuf,
    /// Revocation lists (PEM) for nodes and clients. Empty: none.
    pub tls_crl: PathBuf,
    /// A separate certificate (PEM, with its chain) for MQTT and HTTPS. Empty: the node's certificate.
    pub front_certificate: PathBuf,
    /// Its private key (PEM).
    pub front_key: PathBuf,
    /// A file to which the node writes the CA certificate that devices must trust. Empty: none.
    pub ca_export: PathBuf,
    /// The maximum size of the TLS records that MQTT, AMQP and HTTPS send, for devices with small buffers.
    pub tls_record_max: ByteSize,
    /// The number of partitions of a new hub. It can't be changed later.
    pub partitions: u32,
    /// The number of topic partitions, if the hub has none yet. 0: as many as `partitions`, and at most 16.
    pub topic_partitions: u32,
    /// Replicas that a partition should have once there are enough nodes: 1, 3 or 5.
    pub replicas: u32,
    /// How often the timers of Raft groups are checked, and heartbeats are sent if they are due. A shorter interval costs CPU.
    pub heartbeat: Period,
    /// The minimum election timeout, which starts when the leader's lease (`election_max`) has expired. If it is too short,
    /// an overloaded machine causes elections.
    pub election_min: Period,
    /// The maximum election timeout. At least 1.5 times the minimum.
    pub election_max: Period,
    /// How long a node may be unreachable before its replicas are rebuilt on other nodes.
    pub dead_after: Period,
    /// The longest time over which connections are closed at shutdown.
    pub stop_spread: Period,
    /// How long all nodes must have supported a new feature level before the cluster uses it.
    pub upgrade_after: Period,
    /// Space that user data never uses, so that votes and clean-up always can.
    pub disk_reserve: ByteSize,
    /// The most log that a leader keeps beyond the retention, for each partition, so that an absent or slow replica needs no
    /// snapshot. 0: none.
    pub catch_up_log: ByteSize,
    /// Whether the node indexes its records by device and topic.
    pub history_index: bool,
    /// The memory that the node may use. 0: the limit of its container or control group, if there is one.
    pub memory_limit: ByteSize,
    /// Size of a log segment. Smaller frees space sooner, larger makes fewer files.
    pub log_segment: ByteSize,
    /// Recent entries kept in memory for followers and readers.
    pub log_cache: ByteSize,
    /// Bytes that may wait for the log's writer before appends are refused.
    pub log_queue: ByteSize,
    /// How long an acknowledgement may wait, so that the writes of all partitions share a sync of the log. 0: no wait.
    pub ack_delay: Period,
    /// RocksDB's block cache.
    pub state_cache: ByteSize,
    /// Rows in memory before they are flushed. Larger: longer replay after a crash.
    pub state_memtable: ByteSize,
    /// How often the state is flushed to disk, so that the log can release the entries that it covers.
    pub flush_every: Period,
    /// Where files that devices upload are kept. Keys and endpoints come from `AWS_*` and `AZURE_*`.
    pub objects: ObjectPlace,
    /// The maximum total size of uploaded files. 0: no limit.
    pub uploads_max: ByteSize,
    /// The limit on the total size of firmware update files. 0: no limit.
    pub updates_max: ByteSize,
    /// The maximum total size of one device's uploaded files. 0: no limit.
    pub uploads_device_max: ByteSize,
    /// How long uploaded files are kept. 0: for ever.
    pub uploads_kept: Period,
    /// The directory below which routing endpoints may write files. Empty: they can't write to a directory.
    pub files_folder: PathBuf,
    /// Whether MQTT clients on this machine may use all general-purpose topics without a password. This also serves MQTT
    /// without TLS on port 1883 of the loopback address.
    pub mqtt_open: bool,
    /// Like `mqtt_open`, and also for the clients in these networks.
    pub mqtt_open_networks: String,
    /// Whether this node runs functions.
    pub functions: bool,
    /// Whether functions may run with the node's own privileges. If off, functions that can't be isolated don't start.
    pub functions_trusted: bool,
    /// The directory with the language workers (from `broker/services/workers/setup.sh`). Empty: only WebAssembly
    /// functions run.
    pub workers: PathBuf,
    /// Where compiled WebAssembly components are kept; nodes of one user may share it. Empty: in the data directory.
    pub functions_cache: PathBuf,
    /// The threads that compute the steps of workflows. 0: a quarter of the cores, and at least one.
    pub workflow_threads: u32,
    /// Whether changes and key reads are written to the audit log: `off`, `on`, or `required`, which rejects a request that
    /// can't be logged.
    pub audit: String,
    /// The source of the key that encrypts the secrets in the data directory: `file:`, `env:` or `command:`. Empty: no
    /// encryption.
    pub data_key: String,
    /// The previous data key, for the first start after a change.
    pub data_key_before: String,
    /// With a data key: a directory in memory for the files that local clients need.
    pub client_folder: PathBuf,
    /// Which log lines are written, e.g. `info` or `info,fleetline_raft_driver=debug`.
    pub log_level: String,
    /// Log lines as `text` or `json`.
    pub log_format: String,
    /// Whether the node is a development hub, with publicly known keys. Only `fleetline dev` sets this, so that no file or
    /// variable can.
    #[serde(skip)]
    pub development: bool,
}

const MIB: u64 = 1 << 20;

impl Default for NodeConfig {
    fn default() -> Self {
        let local = |port| SocketAddr::from(([127, 0, 0, 1], port));
        NodeConfig {
            data: PathBuf::from("./fleetline-data"),
            apply: PathBuf::new(),
            apply_allow_short_keys: false,
            listen: local(4433),
            peer_listen: local(4434),
            ops_listen: local(4480),
            ops_exposed: false,
            mqtt_listen: FrontListen::Auto,
            mqtt_quic: true,
            mqtt_quic_ping: Period::from_millis(15_000),
            mqtt_plain_listen: FrontListen::Off,
            https_listen: FrontListen::Auto,
            http_plain_listen: FrontListen::Off,
            amqp_listen: FrontListen::Auto,
            amqp_plain_listen: FrontListen::Off,
            kafka_listen: FrontListen::Auto,
            kafka_plain_listen: FrontListen::Off,
            kafka_advertise: String::new(),
            kafka_single_address: false,
            proxies: String::new(),
            outbound_networks: String::new(),
            connections_per_address: 0,
            connections_max: 0,
            hub_name: String::new(),
            host_names: String::new(),
            public_ports: String::new(),
            advertise: String::new(),
            seeds: String::new(),
            cluster_key: PathBuf::new(),
            instance_id: String::new(),
            zone: String::new(),
            tls_authority: PathBuf::new(),
            tls_certificate: PathBuf::new(),
            tls_key: PathBuf::new(),
            tls_crl: PathBuf::new(),
            front_certificate: PathBuf::new(),
            front_key: PathBuf::new(),
            ca_export: PathBuf::new(),
            tls_record_max: ByteSize(16 << 10),
            partitions: 32,
            topic_partitions: 0,
            replicas: 3,
            heartbeat: Period::from_millis(150),
            election_min: Period::from_millis(400),
            election_max: Period::from_millis(600),
            dead_after: Period::from_millis(300_000),
            stop_spread: Period::from_millis(10_000),
            upgrade_after: Period::from_millis(24 * 60 * 60 * 1000),
            disk_reserve: ByteSize(256 * MIB),
            catch_up_log: ByteSize(1 << 30),
            history_index: true,
            memory_limit: ByteSize(0),
            log_segment: ByteSize(64 * MIB),
            log_cache: ByteSize(64 * MIB),
            log_queue: ByteSize(64 * MIB),
            ack_delay: Period::from_millis(0),
            state_cache: ByteSize(32 * MIB),
            state_memtable: ByteSize(32 * MIB),
            flush_every: Period::from_millis(30_000),
            objects: ObjectPlace::Data,
            uploads_max: ByteSize(0),
            updates_max: ByteSize(20 << 30),
            uploads_device_max: ByteSize(0),
            uploads_kept: Period::from_millis(0),
            files_folder: PathBuf::new(),
            mqtt_open: false,
            mqtt_open_networks: String::new(),
            functions: true,
            functions_trusted: false,
            workers: PathBuf::new(),
            functions_cache: PathBuf::new(),
            workflow_threads: 0,
            audit: "on".to_owned(),
            data_key: String::new(),
            data_key_before: String::new(),
            client_folder: PathBuf::new(),
            log_level: "info".to_owned(),
            log_format: "text".to_owned(),
            development: false,
        }
    }
}

/// All errors in a configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigErrors(pub Vec<String>);

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for error in &self.0 {
            writeln!(f, "- {error}")?;
        }
        Ok(())
    }
}

impl std::error::Error for ConfigErrors {}

impl NodeConfig {
    fn defaults() -> toml::Table {
        toml::Table::try_from(NodeConfig::default()).unwrap_or_default()
    }

    /// The hub's name in connection strings.
    pub fn hub_host(&self) -> String {
        let is_name = |host: &str| !host.is_empty() && host.parse::<std::net::IpAddr>().is_err();
        [&self.hub_name, &self.advertise]
            .into_iter()
            .find(|host| is_name(host))
            .cloned()
            .unwrap_or_else(|| "localhost".to_owned())
    }

    /// The host by which this node is reached.
    pub fn host(&self) -> String {
        if self.advertise.is_empty() { self.listen.ip().to_string() } else { self.advertise.clone() }
    }
}

#[cfg(test)]
mod tests;
