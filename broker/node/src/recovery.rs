//! Recovers a cluster from the surviving nodes, after a majority was lost permanently. Also continues the groups whose only
//! replica has lost entries, such as all groups of a one-node hub.
//!
//! ```text
//! fleetline recover   plan ──► report ──► (the operator agrees) ──► run      on the data directory of a stopped node
//! fleetline serve     finish: the lost nodes are removed, and the recovery is recorded
//! ```
//!
//! This node becomes the only member of each group (`take_over`). The cluster starts a new *era*, which
//! peers exchange when they connect. Lost nodes that come back could outvote this node, so they are rejected and stop.
//!
//! Invariants:
//! 1. Before `run`, only snapshot installations and repairs are done, as a start would do. While another member answers,
//!    only groups without another voter change.
//! 2. The era is written first. A crash after that leaves a node that leads nothing, and `run` can be repeated.
//! 3. No record that is readable on this node is lost.
//! 4. No offset or twin version that the lost nodes may have issued is issued again (`renumber`).
//!
//! If several nodes survived, each takes over the groups of which it has the best replica (`survey`). The other replicas are
//! rebuilt from that one.
//!
//! While the control group has its majority, `online` recovers single partitions without stopping any node.

pub(crate) mod finish;
pub(crate) mod journal;
mod offsets;
pub(crate) mod online;
mod renumber;
mod replay;
pub(crate) mod replica;
mod survey;
pub(crate) mod take_over;

use std::collections::{BTreeMap, BTreeSet};
use std::net::ToSocketAddrs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use fleetline_cluster::ControlState;
use fleetline_config::NodeConfig;
use fleetline_env::real::RealClock;
use fleetline_types::utc::format_time;
use fleetline_types::{GroupId, LEVEL_MIN, PartitionId};

use self::finish::Recovered;
use self::replica::Replica;
use self::survey::{Plan, Survey};
use self::take_over::TakeOver;
use crate::addresses::peer_address;
use crate::backup::after_restore::now_ms;
use crate::error::NodeError;
use crate::storage::data_dir::{DataDir, Identity};
use crate::storage::incarnation::History;
use crate::storage::stores::{ReplicaStores, open_accepting_loss, open_storage};

/// How long another node may take to answer a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// A recovery that has passed its checks.
pub struct Recovery {
    data: DataDir,
    identity: Identity,
    life: History,
    storage: ReplicaStores,
    /// The groups to recover. The control group is first, unless `others_continue`.
    groups: Vec<Replica>,
    /// All groups that this directory knows.
    known: BTreeSet<GroupId>,
    /// The partitions that are placed only on this node.
    only_here: BTreeSet<PartitionId>,
    /// The other nodes are running, and only groups without another voter are recovered.
    others_continue: bool,
    /// The lost members, with their addresses.
    others: BTreeMap<u64, String>,
    /// Which survivor takes over which group, if several nodes survived.
    plan: Option<Plan>,
    /// The feature level in the control state.
    cluster_level: u32,
    /// When the log was last written, in milliseconds since 1970.
    written_ms: u64,
}

/// Refuses a data directory whose recovery was interrupted. A running node finishes an online recovery itself.
pub(crate) fn check_finished(data: &DataDir) -> Result<(), NodeError> {
    if online::has_stopped_replicas(data) { Ok(()) } else { renumber::check_finished(data) }
}

fn refused(text: String) -> NodeError {
    NodeError::Stopped(text)
}

impl Recovery {
    /// Plans a recovery from the data directory of a stopped node.
    ///
    /// # Errors
    /// If the directory can't be opened, for example while its node runs. Also if another node answers or no node is
    /// missing, unless a group without another replica has lost entries.
    pub fn plan(config: &NodeConfig) -> Result<Recovery, NodeError> {
        Recovery::look(config)?.checked()
    }

    /// Plans a recovery with several survivors. Each survivor gets the surveys of all of them.
    ///
    /// # Errors
    /// Those of [`Recovery::plan`]. Also if the surveys don't belong together, or this directory has changed since its
    /// survey.
    pub fn plan_with(config: &NodeConfig, surveys: &[PathBuf]) -> Result<Recovery, NodeError> {
        let mut recovery = Recovery::look(config)?;
        let read = |path: &PathBuf| {
            let text = std::fs::read(path).map_err(|error| NodeError::data(path, error))?;
            serde_json::from_slice(&text).map_err(|error| NodeError::data(path, error))
        };
        let surveys: Vec<Survey> = surveys.iter().map(read).collect::<Result<_, _>>()?;
        let own = recovery.own_survey(config)?;
        let is_own =
            surveys.iter().find(|survey| survey.node == own.node).map(|survey| survey.has_same_copies(&own));
        let plan = Plan::of(surveys).map_err(refused)?;
        // A run that was interrupted by a crash is repeated with the same surveys.
        if is_own != Some(true) && !(is_own.is_some() && recovery.life.era == plan.era) {
            return Err(refused(format!(
                "the surveys must include a current one of this node ({}): create it again with `fleetline recover \
                 --survey`, and give it to all survivors",
                own.node
            )));
        }
        recovery.others.retain(|node, _| !plan.survivors.contains_key(node));
        recovery.plan = Some(plan);
        recovery.checked()
    }

    /// Describes the replicas of a stopped node for the other survivors. Returns the content of a survey file.
    ///
    /// # Errors
    /// If the data directory can't be opened, for example while its node runs.
    pub fn survey(config: &NodeConfig) -> Result<String, NodeError> {
        let survey = Recovery::look(config)?.own_survey(config)?;
        serde_json::to_string_pretty(&survey).map_err(|error| refused(error.to_string()))
    }

    /// Gives up the unreadable end of the log permanently. Needs the operator's consent after an error that
    /// [`NodeError::is_unreadable_log_end`].
    ///
    /// # Errors
    /// If the data directory can't be opened.
    pub fn give_up_unreadable(config: &NodeConfig) -> Result<(), NodeError> {
        let data = DataDir::open_with(config)?;
        let past = History::read(&data)?.past(data.identity()?.as_ref());
        open_accepting_loss(config, &data, Arc::new(RealClock::new()), past).map(drop)
    }

    fn own_survey(&self, config: &NodeConfig) -> Result<Survey, NodeError> {
        let known = self.identity.peers.get(&self.identity.node).cloned();
        let address = known.unwrap_or_else(|| peer_address(config));
        let mut survey = Survey::new(&self.identity, address, self.life.era, now_ms());
        for group in &self.groups {
            let moving = replay::preview_partition(
                &self.storage,
                self.identity.partitions,
                self.cluster_level,
                &group.remains,
            )?;
            survey.add(&group.intact, moving);
        }
        Ok(survey)
    }

    fn look(config: &NodeConfig) -> Result<Recovery, NodeError> {
        if !config.data.join("node.json").is_file() {
            return Err(NodeError::data(
                &config.data,
                "it holds no node: name the data directory of a surviving node",
            ));
        }
        let data = DataDir::open_with(config)?;
        let identity =
            data.identity()?.ok_or_else(|| refused("the data directory belongs to no cluster".to_owned()))?;
        let life = History::read(&data)?;
        life.check_member(&identity)?;
        let written_ms = newest_file_ms(&data);
        let storage = open_storage(config, &data, Arc::new(RealClock::new()), life.past(Some(&identity)))?;
        let storage = ReplicaStores::from(storage);
        let control = Replica::look(&storage, GroupId::CONTROL)?;
        let state = replay::preview_control(&storage, &control.remains)?;
        // Without its control state, a directory still knows the number of device partitions and the groups that it stores.
        let pending = storage.snapshots.pending_installs();
        let pending = pending.map_err(|error| NodeError::data(&data.path("snapshots"), error))?;
        let stored = storage.log.groups().into_iter().chain(pending).filter_map(|group| group.partition());
        let partitions: BTreeSet<PartitionId> =
            (0..identity.partitions).map(PartitionId).chain(state.partitions()).chain(stored).collect();
        let mut groups = vec![control];
        for partition in partitions {
            groups.push(Replica::look(&storage, GroupId::of_partition(partition))?);
        }
        let known = groups.iter().map(Replica::group).collect();
        let others = others(&identity, &state, &groups);
        let only_here = state
            .placements
            .iter()
            .filter(|(_, at)| at.replicas == [identity.node_id()] && at.leaving.is_empty());
        let only_here = only_here.map(|(partition, _)| *partition).collect();
        Ok(Recovery {
            data,
            identity,
            life,
            storage,
            groups,
            known,
            only_here,
            others_continue: false,
            others,
            plan: None,
            cluster_level: state.settings.feature_level,
            written_ms,
        })
    }

    /// Rejects a recovery that would do more harm than good.
    fn checked(mut self) -> Result<Recovery, NodeError> {
        let control = self.plan.as_ref().and_then(|plan| plan.best_replica(GroupId::CONTROL)?.last);
        if control.or(self.groups[0].remains.last).is_none() {
            return Err(refused(
                "this data directory has no usable control state: use that of another node, or restore a backup with \
                 `fleetline restore`"
                    .to_owned(),
            ));
        }
        let is_interrupted = renumber::is_interrupted(&self.data);
        if self.others.is_empty() {
            if self.plan.is_none() && (is_interrupted || self.groups.iter().any(Replica::has_loss)) {
                return Ok(self);
            }
            let who =
                if self.plan.is_some() { "no node is lost" } else { "this node is alone in its cluster" };
            return Err(refused(format!("{who}: start it, there is nothing to recover")));
        }
        let Some((node, address)) = self.others.iter().find(|(_, address)| answers(address)) else {
            return Ok(self);
        };
        let this = self.identity.node_id();
        self.groups.retain(|replica| {
            let voters = &replica.remains.voters;
            let is_placed = replica
                .group()
                .partition()
                .map_or(!voters.is_empty(), |partition| self.only_here.contains(&partition));
            is_placed && voters.iter().all(|voter| *voter == this) && (is_interrupted || replica.has_loss())
        });
        let is_pending = finish::has_lost_nodes(&self.data)? || online::has_stopped_replicas(&self.data);
        if self.groups.is_empty() || self.plan.is_some() || is_pending {
            return Err(refused(format!(
                "node {node} answers at {address}. Start this node again and check `fleetline cluster status`: with \
                 both nodes running, nothing may be lost. If only partitions lack a majority, run `fleetline cluster \
                 recover`. If the control group lacks it too, stop that node too, and recover \
                 from both (`fleetline recover --survey`)"
            )));
        }
        Ok(Recovery { others_continue: true, others: BTreeMap::new(), ..self })
    }

    /// The cluster's id, which the operator must type to confirm.
    pub fn cluster(&self) -> &str {
        &self.identity.cluster
    }

    /// Describes what would be kept, and what may be lost.
    pub fn report(&self) -> String {
        let this = self.identity.node_id();
        let together =
            self.plan.as_ref().map(|plan| plan.survivors.keys().filter(move |node| **node != this.0));
        let what = if self.others.is_empty() {
            "without the data that its disk has lost".to_owned()
        } else {
            let with = together.map_or("alone".to_owned(), |others| format!("with {}", list(others)));
            format!("{with}, and these nodes are removed permanently: {}", list(self.others.keys()))
        };
        let mut text = format!(
            "cluster {}: node {} continues {what}\nlast written here: {}\n\n",
            self.identity.cluster,
            this.0,
            format_time(self.written_ms),
        );
        for group in &self.groups {
            let name = group.name();
            let best = self.plan.as_ref().and_then(|plan| plan.best_replica(group.group()));
            if let Some(best) = best.filter(|best| best.node != this.0) {
                let last = best.last.map_or("starts empty there".to_owned(), |last| {
                    format!("up to entry {} of term {}", last.index.0, last.term.0)
                });
                text += &format!("{name:<14} node {} has the best copy: {last}\n", best.node);
                continue;
            }
            text += &format!("{name:<14} {}\n", group.describe(this));
        }
        text.push_str(
            "\nOffsets and twin versions continue at higher numbers, so consumers with their own checkpoints may read \
             some records again. Lost changes are undone: disable devices and replace keys again if you did so shortly \
             before the loss.\n",
        );
        if self.cluster_level < LEVEL_MIN
            && self
                .groups
                .iter()
                .any(|replica| replica.remains.last.is_some() && replica.group() == GroupId::CONTROL)
        {
            text += &format!(
                "\nThe feature level rises to {LEVEL_MIN} at the next start. Release 0.4.0 and earlier releases can't run the hub afterward.\n"
            );
        }
        if !self.others.is_empty() {
            text.push_str(
                "\nIf one of the lost nodes can be brought back, or has a newer copy, don't do this: start it instead.\n",
            );
        }
        text
    }

    /// Performs the recovery. The node can be started afterwards.
    ///
    /// # Errors
    /// If the data directory can't be written. The recovery can then be repeated.
    pub async fn run(self) -> Result<(), NodeError> {
        let cluster_level = self.cluster_level;
        let Recovery { data, identity, life, storage, groups, known, others, others_continue, plan, .. } =
            self;
        let this = identity.node_id();
        let era = match &plan {
            _ if others_continue => life.era,
            Some(plan) => plan.era,
            None => life.era + 1,
        };
        let done = Recovered {
            era,
            at: format_time(now_ms()),
            survivor: identity.node,
            lost: others.keys().copied().collect(),
        };
        let leads = plan.as_ref().is_none_or(|plan| plan.leads(this));
        if leads && groups.iter().any(|replica| replica.group() == GroupId::CONTROL) {
            data.write_json(finish::FILE, &done)?;
        }
        // Opening the log has recorded what the directory has forgotten.
        History { era, forgotten: false, ..life }.write(&data)?;
        online::abandon(&data)?;
        let take_over = TakeOver {
            node: this,
            storage: &storage,
            journal: &data,
            clock: &RealClock::new(),
            partitions: identity.partitions,
            cluster_level,
            others_continue,
        };
        take_over.run(&groups, &known, plan.as_ref()).await?;
        if others_continue {
            return Ok(());
        }
        let peers = identity.peers.iter().filter(|(node, _)| **node == identity.node);
        let survivors = plan.into_iter().flat_map(|plan| plan.survivors);
        let peers = peers.map(|(node, address)| (*node, address.clone())).chain(survivors).collect();
        data.write_identity(&Identity { peers, ..identity })
    }
}

fn list<'a>(nodes: impl Iterator<Item = &'a u64>) -> String {
    nodes.map(|node| format!("node {node}")).collect::<Vec<_>>().join(", ")
}

/// All other members of the cluster, as far as this data directory knows.
fn others(identity: &Identity, state: &ControlState, groups: &[Replica]) -> BTreeMap<u64, String> {
    let members = state.nodes.iter().map(|(node, member)| (node.0, member.peer_address.clone()));
    let voters = groups.iter().flat_map(|group| &group.remains.voters).map(|node| (node.0, String::new()));
    let mut others: BTreeMap<u64, String> = voters.chain(identity.peers.clone()).chain(members).collect();
    others.remove(&identity.node);
    others
}

/// Whether anything listens at a node's peer address.
fn answers(address: &str) -> bool {
    let found = address.to_socket_addrs().into_iter().flatten();
    found.into_iter().any(|address| std::net::TcpStream::connect_timeout(&address, PROBE_TIMEOUT).is_ok())
}

/// When a file of the log was last written.
fn newest_file_ms(data: &DataDir) -> u64 {
    let files = std::fs::read_dir(data.path("log")).into_iter().flatten().flatten();
    let written = files.filter_map(|file| file.metadata().ok()?.modified().ok());
    let since = written.max().and_then(|newest| newest.duration_since(UNIX_EPOCH).ok());
    since.map_or(0, |since| since.as_millis() as u64)
}
