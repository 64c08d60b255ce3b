//! The administration API: queries and changes of a cluster.

use std::sync::Arc;
use std::time::Duration;

use fleetline_native::model::{
    ArchivePiece, ArchiveRequest, CertifyReply, CertifyRequest, CheckpointInfo, ClusterChange,
    GroupDescription, JoinReply, JoinRequest, Metadata, NodeInfo, PartitionInfo, ReadFrom, Release, Report,
};
use fleetline_native::{HubError, Reply, Request, stream_catalog};
use fleetline_types::streams::{NamedStream, StreamCatalog, group_of_start_marker};
use fleetline_types::{NodeId, Offset, PartitionId};
use futures::future::join_all;

use crate::cluster::{Cluster, Target, expect_reply, wrong_reply};
use crate::error::ClientError;
use crate::node_connection::{CallError, Unreachable};
use crate::options::ClientOptions;
use crate::request_retry::Repeat;
use crate::scope::Scope;

/// How long a node may take to write down the rows of a partition.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(600);

/// One node's report of its partitions.
#[derive(Debug)]
#[allow(clippy::exhaustive_structs, reason = "applications build or destructure it")]
pub struct NodePartitions {
    /// The node.
    pub node: NodeInfo,
    /// The node's partitions, or the error of the query.
    pub partitions: Result<Vec<PartitionInfo>, ClientError>,
}

/// One node's report of its release.
#[derive(Debug)]
#[allow(clippy::exhaustive_structs, reason = "applications build or destructure it")]
pub struct NodeRelease {
    /// The node.
    pub node: NodeInfo,
    /// The node's release, or the error of the query.
    pub release: Result<Release, ClientError>,
}

/// Looks at a cluster and changes it. Cheap to clone. Methods about consumer groups and single partitions work on the
/// stream of the [`Client`](crate::Client) that created it.
///
/// Each method takes up to [`ClientOptions::request_timeout`]. Dropped before it is done, a change
/// may have happened or not; the others change nothing.
///
/// ```no_run
/// use fleetline_client::{Client, ClientError};
///
/// async fn print_checkpoints(client: &Client) -> Result<(), ClientError> {
///     for partition in client.partitions() {
///         println!("{partition}: {:?}", client.admin().checkpoint(partition, "billing").await?.next);
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone)]
pub struct Admin {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) scope: Scope,
}

impl Admin {
    /// The cluster as the first node that answers knows it.
    ///
    /// # Errors
    /// [`ClientError`] when no node answers.
    pub async fn metadata(&self) -> Result<Metadata, ClientError> {
        expect_reply!(Reply::Metadata, self.cluster.call(Target::Any, Repeat::Safe, Request::Metadata).await?)
    }

    /// The hub's named streams.
    ///
    /// # Errors
    /// [`ClientError`] when no node answers.
    pub async fn streams(&self) -> Result<Vec<NamedStream>, ClientError> {
        Ok(self.catalog().await?.iter().cloned().collect())
    }

    pub(crate) async fn catalog(&self) -> Result<StreamCatalog, ClientError> {
        Ok(stream_catalog::from_report(&self.report(Report::Streams).await?).ok_or_else(wrong_reply)?)
    }

    /// Queries all nodes concurrently for their partitions. A node that does not respond is listed with its error.
    /// Needs admin access.
    ///
    /// # Errors
    /// [`ClientError`] if the list of nodes cannot be fetched.
    pub async fn partitions(&self) -> Result<Vec<NodePartitions>, ClientError> {
        let nodes = self.metadata().await?.nodes;
        Ok(join_all(nodes.into_iter().map(|node| self.partitions_of(node))).await)
    }

    async fn partitions_of(&self, node: NodeInfo) -> NodePartitions {
        let reply = self.ask(&node, Request::LocalPartitions, "local_partitions").await;
        let partitions = reply.and_then(|reply| expect_reply!(Reply::Partitions, reply));
        NodePartitions { node, partitions }
    }

    /// Queries all nodes concurrently for their releases.
    ///
    /// # Errors
    /// [`ClientError`] if the list of nodes cannot be fetched.
    pub async fn releases(&self) -> Result<Vec<NodeRelease>, ClientError> {
        let nodes = self.metadata().await?.nodes;
        Ok(join_all(nodes.into_iter().map(|node| self.release_of(node))).await)
    }

    async fn release_of(&self, node: NodeInfo) -> NodeRelease {
        let reply = self.ask(&node, Request::Metadata, "metadata").await;
        let release = reply.and_then(|reply| Ok(expect_reply!(Reply::Metadata, reply)?.release));
        NodeRelease { node, release }
    }

    /// A part of a backup, from a node that has a copy of the group. Needs admin access. Takes longer than other calls.
    ///
    /// # Errors
    /// [`ClientError`]. [`HubError::NotFound`] if the node has no replica, or the transfer that was started there has
    /// expired.
    pub async fn archive(
        &self,
        node: &NodeInfo,
        request: ArchiveRequest,
    ) -> Result<ArchivePiece, ClientError> {
        let reply = self.ask_for(node, Request::Archive(request), "archive", ARCHIVE_TIMEOUT).await?;
        expect_reply!(Reply::Archived, reply)
    }

    /// Asks this node and no other.
    async fn ask(&self, node: &NodeInfo, request: Request, what: &'static str) -> Result<Reply, ClientError> {
        self.ask_for(node, request, what, self.cluster.options.connect_timeout).await
    }

    async fn ask_for(
        &self,
        node: &NodeInfo,
        request: Request,
        what: &'static str,
        limit: Duration,
    ) -> Result<Reply, ClientError> {
        let result = async {
            let connection = self.cluster.link_to(node).connection().await?;
            if connection.node() != node.node {
                let reason = format!("node {} answers in place of node {}", connection.node().0, node.node.0);
                return Err(Unreachable { address: node.client_address.clone(), reason }.into());
            }
            connection.call(request, limit).await
        };
        result.await.map_err(|error| match error {
            CallError::Hub(error) => error.into(),
            error => ClientError::Unreachable { what, reason: error.to_string() },
        })
    }

    /// A partition's state, as its leader reports it.
    ///
    /// # Errors
    /// [`ClientError`] when it can't be asked.
    pub async fn partition(&self, partition: PartitionId) -> Result<PartitionInfo, ClientError> {
        let partition = self.scope.resolve(partition);
        let target = Target::Leader(partition);
        let asked = self.cluster.leader_of(Target::Leader(partition));
        let info = self.partition_at(target, partition).await?;
        if info.leader.is_none() || info.leader == asked {
            return Ok(info);
        }
        // Any replica responds, and a follower may lack the latest records.
        self.cluster.learn(target, info.leader);
        self.partition_at(target, partition).await
    }

    async fn partition_at(
        &self,
        target: Target,
        partition: PartitionId,
    ) -> Result<PartitionInfo, ClientError> {
        let reply = self.cluster.call(target, Repeat::Safe, Request::PartitionInfo(partition)).await?;
        expect_reply!(Reply::PartitionInfo, reply)
    }

    /// Resolves a read position in a partition to an offset.
    ///
    /// # Errors
    /// [`ClientError`] if the position cannot be resolved.
    pub async fn resolve(&self, partition: PartitionId, from: ReadFrom) -> Result<Offset, ClientError> {
        let partition = self.scope.resolve(partition);
        let request = Request::Resolve { partition, from };
        let reply = self.cluster.call(Target::Leader(partition), Repeat::Safe, request).await?;
        expect_reply!(Reply::Offset, reply)
    }

    /// Names of all consumer groups with a checkpoint anywhere, sorted.
    ///
    /// # Errors
    /// [`ClientError`] when a partition can't be asked.
    pub async fn groups(&self) -> Result<Vec<String>, ClientError> {
        let ask = |p| self.cluster.call(Target::Leader(p), Repeat::Safe, Request::GroupList(p));
        let mut names = Vec::new();
        for reply in join_all(self.scope.partitions(&self.cluster).into_iter().map(ask)).await {
            names.extend(expect_reply!(Reply::GroupNames, reply?)?);
        }
        names.retain(|name| group_of_start_marker(name).is_none());
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }

    /// Members of a consumer group and what they own.
    ///
    /// # Errors
    /// [`ClientError`]; [`HubError::NotFound`] when there is no such group.
    pub async fn group(&self, group: &str) -> Result<GroupDescription, ClientError> {
        let coordinated = self.scope.coordinated_group(group);
        let target = Target::Leader(self.cluster.coordinator(&coordinated));
        let request = Request::GroupDescribe { group: coordinated };
        let found = expect_reply!(Reply::Group, self.cluster.call(target, Repeat::Safe, request).await?)?;
        Ok(GroupDescription { group: group.to_owned(), ..found })
    }

    /// The checkpoint of a consumer group in a partition (linearizable).
    ///
    /// # Errors
    /// [`ClientError`] when it can't be read.
    pub async fn checkpoint(
        &self,
        partition: PartitionId,
        group: &str,
    ) -> Result<CheckpointInfo, ClientError> {
        let partition = self.scope.resolve(partition);
        let request = Request::CheckpointRead { partition, group: group.to_owned() };
        let reply = self.cluster.call(Target::Leader(partition), Repeat::Safe, request).await?;
        expect_reply!(Reply::Checkpoint, reply)
    }

    /// Changes the cluster. Returns once the change is committed. The resulting work continues in the background.
    /// Needs admin access.
    ///
    /// # Errors
    /// [`ClientError`]. If [`ClientError::is_definite`] is false, check the cluster's state before you retry.
    pub async fn change(&self, change: ClusterChange) -> Result<(), ClientError> {
        let target = match change {
            ClusterChange::TransferLeader { partition, .. } => Target::Leader(partition),
            _ => Target::Control,
        };
        let repeat = match change {
            ClusterChange::Maintenance { .. } | ClusterChange::UnpinLeaders => Repeat::Safe,
            _ => Repeat::Never,
        };
        match self.cluster.call(target, repeat, Request::Change(change)).await? {
            Reply::Done => Ok(()),
            _ => Err(wrong_reply().into()),
        }
    }

    /// The hub's replication factor. Needs admin access.
    ///
    /// # Errors
    /// [`ClientError`] when no node answers.
    pub async fn replication_factor(&self) -> Result<u32, ClientError> {
        let request = Request::ReplicationFactor { set: None, fewer_replicas: false };
        let factor = self.call_for_text(Target::Control, Repeat::Safe, request).await?;
        factor.parse().map_err(|_| wrong_reply().into())
    }

    /// Sets the replication factor to 1, 3 or 5. Returns once the change is committed, and replicas then move in the
    /// background. A lower factor deletes copies, so it needs `fewer_replicas`. Needs admin access.
    ///
    /// # Errors
    /// [`ClientError`], also if too few nodes answer or replicas are still moving.
    pub async fn set_replication_factor(
        &self,
        replicas: u32,
        fewer_replicas: bool,
    ) -> Result<(), ClientError> {
        let request = Request::ReplicationFactor { set: Some(replicas), fewer_replicas };
        self.call_for_text(Target::Control, Repeat::Safe, request).await.map(drop)
    }

    /// Reports as JSON the nodes that are `lost`, the `partitions` that need a recovery with their surviving replicas, and
    /// whether a recovery is `inProgress`. Changes nothing. Needs admin access.
    ///
    /// # Errors
    /// [`ClientError`], also if the control group has no majority.
    pub async fn recovery_report(&self) -> Result<String, ClientError> {
        let request = Request::RecoverPartitions { partitions: Vec::new(), lost: Vec::new() };
        self.call_for_text(Target::Control, Repeat::Safe, request).await
    }

    /// Begins to recover the `partitions` of a report, and gives up its `lost` nodes permanently. This can lose acknowledged
    /// writes. Returns once the decision is committed, and the nodes then carry it out. Needs admin access.
    ///
    /// # Errors
    /// [`ClientError`], with [`HubError::Invalid`] if the report is outdated. The call can be repeated safely.
    pub async fn begin_recovery(
        &self,
        partitions: Vec<PartitionId>,
        lost: Vec<NodeId>,
    ) -> Result<(), ClientError> {
        let request = Request::RecoverPartitions { partitions, lost };
        self.call_for_text(Target::Control, Repeat::Safe, request).await.map(drop)
    }

    /// Creates a token with which `uses` nodes may join, valid for at most a day. With 0, two nodes may join. Needs admin access.
    ///
    /// # Errors
    /// [`ClientError`]; a token whose answer was lost expires unused.
    pub async fn create_join_token(&self, valid_for: Duration, uses: u32) -> Result<String, ClientError> {
        let request = Request::CreateJoinToken { valid_for, uses };
        expect_reply!(Reply::Token, self.cluster.call(Target::Control, Repeat::Safe, request).await?)
    }

    /// Shows something of the cluster, as JSON. Needs admin access.
    ///
    /// # Errors
    /// [`ClientError`] when the control group's leader doesn't answer.
    pub async fn report(&self, report: Report) -> Result<String, ClientError> {
        self.call_for_text(Target::Control, Repeat::Safe, Request::Report(report)).await
    }

    async fn call_for_text(
        &self,
        target: Target,
        repeat: Repeat,
        request: Request,
    ) -> Result<String, ClientError> {
        expect_reply!(Reply::Report, self.cluster.call(target, repeat, request).await?)
    }

    /// Requests a JSON report from all nodes concurrently, such as their health issues or replica transfers. Needs
    /// admin access. A node that does not respond is listed with its error.
    ///
    /// # Errors
    /// [`ClientError`] if the list of nodes cannot be fetched.
    pub async fn report_all(
        &self,
        report: Report,
        what: &'static str,
    ) -> Result<Vec<(NodeInfo, Result<String, ClientError>)>, ClientError> {
        let nodes = self.metadata().await?.nodes;
        Ok(join_all(nodes.into_iter().map(|node| self.report_of(node, report, what))).await)
    }

    /// The report of one node, as [`Admin::report_all`] gives it.
    pub async fn report_of(
        &self,
        node: NodeInfo,
        report: Report,
        what: &'static str,
    ) -> (NodeInfo, Result<String, ClientError>) {
        let reply = self.ask(&node, Request::Report(report), what).await;
        (node, reply.and_then(|reply| expect_reply!(Reply::Report, reply)))
    }

    /// One page of the audit log, like the response of `GET /hub/audit`. `query` has that route's parameters, such as
    /// `caller=anna&limit=100`. Needs admin access.
    ///
    /// # Errors
    /// [`ClientError`], with [`HubError::Invalid`] for an invalid parameter.
    pub async fn search_audit_log(&self, query: &str) -> Result<String, ClientError> {
        self.call_for_text(Target::Any, Repeat::Safe, Request::SearchAuditLog(query.to_owned())).await
    }

    /// The hub setting `access` as JSON: `{"version": 3, "value": {…}}`. Needs admin access.
    ///
    /// # Errors
    /// [`ClientError`] when no node answers.
    pub async fn access_setting(&self) -> Result<String, ClientError> {
        self.call_for_text(Target::Any, Repeat::Safe, Request::AccessSetting { set: None, version: 0 }).await
    }

    /// Replaces the hub setting `access` with this JSON, if it still has this version. Needs admin access.
    ///
    /// # Errors
    /// [`ClientError`], with [`HubError::Invalid`] for an invalid value or an outdated version.
    pub async fn set_access_setting(&self, value: &str, version: u64) -> Result<(), ClientError> {
        let request = Request::AccessSetting { set: Some(value.to_owned()), version };
        self.call_for_text(Target::Any, Repeat::Never, request).await.map(drop)
    }

    /// Asks the cluster CA to sign a certificate for a client or an administrator. Needs admin access.
    ///
    /// # Errors
    /// [`ClientError`]; a certificate whose answer was lost is listed and can be revoked.
    pub async fn certify(&self, request: CertifyRequest) -> Result<CertifyReply, ClientError> {
        let reply = self.cluster.call(Target::Control, Repeat::Safe, Request::Certify(request)).await?;
        expect_reply!(Reply::Certified, reply)
    }
}

/// Asks a cluster to admit a new node. The token authenticates the caller, so no identity is needed. Repeating the
/// request with the same disk id returns the same node id.
///
/// # Errors
/// [`ClientError`]; [`HubError::Forbidden`] when the token is not (or no longer) good.
pub async fn join(options: ClientOptions, request: JoinRequest) -> Result<JoinReply, ClientError> {
    let cluster = Cluster::unconnected(options)?;
    // Metadata is not for strangers, so a leader that is named can't be looked up: all endpoints
    // are asked in turn instead.
    let endpoints = cluster.options.endpoints.clone();
    let mut last = None;
    for endpoint in endpoints {
        let result = async {
            let connection = cluster.link(&endpoint).connection().await?;
            connection.call(Request::Join(request.clone()), cluster.options.request_timeout).await
        };
        match result.await {
            Ok(Reply::Joined(reply)) => return Ok(reply),
            Ok(_) => return Err(wrong_reply().into()),
            Err(CallError::Hub(error @ (HubError::Forbidden(_) | HubError::Invalid(_)))) => {
                return Err(error.into());
            }
            Err(error) => last = Some(error),
        }
    }
    Err(match last {
        Some(CallError::Hub(error)) => error.into(),
        Some(CallError::Lost(end)) => ClientError::Unknown { what: "join", reason: end.to_string() },
        Some(error) => ClientError::Unreachable { what: "join", reason: error.to_string() },
        None => ClientError::Unreachable { what: "join", reason: "no endpoint is given".into() },
    })
}
