//! The Fleetline client: produce records, consume them alone or in consumer groups, and administer a cluster.
//!
//! ```no_run
//! use fleetline_client::{Client, ClientOptions, Record};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::connect(ClientOptions::from_context("data/context")?).await?;
//! let producer = client.producer(Default::default())?;
//! let position = producer.send_wait(Record::new("thermostat-7", b"21.5")).await?;
//! println!("stored at {position:?}");
//! # Ok(())
//! # }
//! ```
//!
//! - [`Client`]: the entry point. It bootstraps from a few endpoints and keeps QUIC connections to the nodes. One
//!   reachable endpoint is enough, because it forwards the connections to the other nodes.
//! - [`ClientContext`]: connects a client that follows the certificates in a context directory.
//! - [`Producer`]: an idempotent producer with automatic batching and pipelining.
//! - [`Consumer`]: reads one partition from any position. [`GroupMember`]: shares partitions with other members and
//!   resumes from checkpoints. [`SplitMember`]: the same, with a stream for each partition. [`GroupConsumer`]: the application
//!   stores each checkpoint itself.
//! - [`Client::stream`]: the same on a named stream.
//! - [`Admin`]: metadata, partitions, groups, changes of the cluster; [`join`] for new nodes.
//! - `rest::RestClient`, with the feature `rest`: devices, twins, queries, methods, messages, jobs, history and alarms.
//!
//! Every request has one of three outcomes: ok, failed (it had no effect), or unknown (the response was lost, and it
//! may have taken effect once). The options set the timeouts. Each method documents what happens when its future is
//! dropped.
#![deny(missing_docs)]
// A new type must be able to gain variants and fields. The exceptions are types that applications build or match in full.
#![deny(clippy::exhaustive_enums, clippy::exhaustive_structs)]

mod admin;
mod backoff;
mod batch_format;
mod cluster;
mod connection_events;
mod consumer;
mod credentials;
mod error;
mod error_kind;
mod first_success;
mod frames;
mod group;
mod lag;
mod leader_watcher;
mod node_connection;
mod options;
mod producer;
mod read_window;
mod record;
mod request_retry;
#[cfg(feature = "rest")]
pub mod rest;
mod retry_cause;
mod scope;
mod stream_identity;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use fleetline_native::HubError;
pub use fleetline_native::model;
pub use fleetline_types::streams::{NamedStream, StreamRetention};
pub use fleetline_types::{MemberId, NodeId, Offset, PartitionId, TimestampMs, partition_of_key};
pub use futures::stream::{Stream, StreamExt, TryStreamExt};

pub use admin::{Admin, NodePartitions, NodeRelease, join};
pub use connection_events::ConnectionEvent;
pub use consumer::{ConsumeError, Consumer, ConsumerOptions, ReceivedBatch};
pub use error::{ClientError, SendError};
pub use error_kind::ErrorKind;
pub use group::{
    GroupConsumer, GroupError, GroupEvent, GroupHandle, GroupMember, GroupOptions, MemberOptions,
    PartitionEvent, PartitionStream, SplitMember,
};
pub use lag::RecordCounter;
pub use options::{ClientOptions, OptionsError};
pub use producer::{BatchReceipt, Compression, Position, Positions, Producer, ProducerOptions, SendReceipt};
pub use record::{ReceivedRecord, Record, Records};

use cluster::Cluster;
use fleetline_native::model::{Metadata, ReadFrom};
use futures::stream::BoxStream;
use scope::Scope;

/// A context directory, for a client that outlives its certificates. The client reads `authority.pem`, `client.pem` and
/// `client.key` before each new connection, and every 10 seconds. While they are missing or invalid, it keeps the previous
/// certificates.
#[derive(Clone, Debug)]
pub struct ClientContext {
    /// The options of [`ClientOptions::from_context`]. You can change all but the certificates.
    pub options: ClientOptions,
    dir: PathBuf,
}

impl ClientContext {
    /// Reads a context directory.
    ///
    /// # Errors
    /// [`OptionsError`] names the file that can't be read.
    pub fn read(dir: impl AsRef<Path>) -> Result<ClientContext, OptionsError> {
        let dir = dir.as_ref();
        let options = ClientOptions::from_context(dir)?;
        Ok(ClientContext { options, dir: std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned()) })
    }

    /// Connects as [`Client::connect`] does.
    ///
    /// # Errors
    /// Those of [`Client::connect`].
    pub async fn connect(self) -> Result<Client, ClientError> {
        Ok(Client { cluster: Cluster::connect(self.options, Some(self.dir)).await?, scope: Scope::Devices })
    }
}

/// A connected client. Cheap to clone; clones share connections. Needs a tokio runtime.
#[derive(Clone)]
pub struct Client {
    cluster: Arc<Cluster>,
    scope: Scope,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("options", &self.cluster.options)
            .field("stream", &self.scope)
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Connects to the first endpoint that answers and learns the cluster from it.
    ///
    /// Cancel-safe: dropping it closes what was opened.
    ///
    /// # Errors
    /// [`ClientError`] when the options can't work or no endpoint answers within
    /// [`ClientOptions::request_timeout`].
    pub async fn connect(options: ClientOptions) -> Result<Client, ClientError> {
        Ok(Client { cluster: Cluster::connect(options, None).await?, scope: Scope::Devices })
    }

    /// A client for a named stream, which shares this client's connections. Its producers, consumers, consumer groups
    /// and [`Admin`] work on that stream instead of the device stream.
    ///
    /// The new client also accepts a partition's index, such as `PartitionId(0)`. Results have the partition's ID in the
    /// hub, and [`PartitionId::index`] returns the index. If the stream is deleted and created again, call this again.
    ///
    /// # Errors
    /// [`HubError::NotFound`] if there is no such stream, or another [`ClientError`] if no node answers.
    pub async fn stream(&self, name: &str) -> Result<Client, ClientError> {
        let catalog = self.admin().catalog().await?;
        let stream =
            catalog.get(name).cloned().ok_or_else(|| HubError::NotFound(format!("stream {name:?}")))?;
        // The cached metadata may be older than the stream.
        self.cluster.refresh().await;
        self.cluster.streams.add(&stream, &catalog, self.cluster.metadata().era)?;
        Ok(Client { cluster: self.cluster.clone(), scope: Scope::Named(Arc::new(stream)) })
    }

    /// The partitions of this client's stream, in order.
    pub fn partitions(&self) -> Vec<PartitionId> {
        self.scope.partitions(&self.cluster)
    }

    /// The cached metadata. [`Admin::metadata`] fetches it again.
    pub fn metadata(&self) -> Arc<Metadata> {
        self.cluster.metadata()
    }

    /// A new producer, with an id of its own. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// [`ClientError::Options`] when the options can't work.
    pub fn producer(&self, options: ProducerOptions) -> Result<Producer, ClientError> {
        Producer::new(self.cluster.clone(), self.scope.clone(), options)
    }

    /// A reader of one partition.
    ///
    /// It resolves `from` during the first call of [`Consumer::next`]. So [`ReadFrom::Latest`] skips the records that are
    /// sent before that call. [`Admin::resolve`] returns an offset that fixes the position earlier.
    pub fn consumer(&self, partition: PartitionId, from: ReadFrom, options: ConsumerOptions) -> Consumer {
        Consumer::new(self.cluster.clone(), self.scope.resolve(partition), from, options)
    }

    /// Joins a consumer group.
    ///
    /// When dropped before it is done, the member may exist until its session expires.
    ///
    /// # Errors
    /// [`GroupError::Client`] when the group's coordinator can't be reached.
    pub async fn group(&self, group: &str, options: GroupOptions) -> Result<GroupConsumer, GroupError> {
        GroupConsumer::join(self.cluster.clone(), self.scope.clone(), group.to_owned(), options).await
    }

    /// Replaces the CA certificate, and this client's certificate chain and private key, all PEM. New connections use them,
    /// also those of existing producers and consumers. A client from a [`ClientContext`] follows its files instead.
    ///
    /// A connection whose certificate the node refuses is replaced within about 10 seconds. Other connections stay open.
    ///
    /// # Errors
    /// [`OptionsError`] if they can't be used. The previous certificates then stay in use.
    pub fn set_certificates(
        &self,
        authority_pem: String,
        identity: (String, String),
    ) -> Result<(), OptionsError> {
        self.cluster.credentials.replace(authority_pem, identity)
    }

    /// The events of this client's connections from now on. A slow subscriber delays nothing.
    ///
    /// ```no_run
    /// use fleetline_client::{Client, StreamExt};
    ///
    /// fn log_connections(client: &Client) {
    ///     tokio::spawn(client.connection_events().for_each(|event| async move { eprintln!("{event:?}") }));
    /// }
    /// ```
    pub fn connection_events(&self) -> BoxStream<'static, ConnectionEvent> {
        self.cluster.events.subscribe()
    }

    /// The nodes to which this client has a connection now, for a readiness probe. The client connects only to the nodes that it
    /// needs. Without any connection, this call first tries to connect. A silent node counts until [`ClientOptions::idle_timeout`].
    pub async fn connected_nodes(&self) -> Vec<NodeId> {
        self.cluster.connected_nodes().await
    }

    /// The operator's view.
    pub fn admin(&self) -> Admin {
        Admin { cluster: self.cluster.clone(), scope: self.scope.clone() }
    }
}

#[cfg(test)]
extern crate self as fleetline_client;
#[cfg(test)]
#[path = "../tests/service/main.rs"]
mod integration;
