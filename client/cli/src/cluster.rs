//! `fleetline cluster …`: shows the cluster's status, and changes its nodes and replica placement.

mod availability_check;
mod ca_and_tokens;
mod compare;
mod decommission;
mod health;
mod lock_holder;
mod maintenance_mode;
mod moves;
mod node_names;
mod recover;
mod replicas;
mod resume;
mod rolling_restart;
mod shrink;
mod status_summary;
mod upgrade;
mod upgrade_notices;

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use fleetline_client::model::{ClusterChange, Metadata, NodeInfo, PartitionInfo, Report};
use fleetline_client::{Admin, NodeId, PartitionId};
use fleetline_values::{parse_duration, parse_size, parse_timeout};
use serde_json::{Value, json};

use self::ca_and_tokens::AuthorityStep;
use self::maintenance_mode::LeaderChoices;
use self::node_names::NodeName;
use self::recover::RecoverPartitionsArgs;
use self::replicas::ReplicasArgs;
use self::shrink::ShrinkArgs;
use self::status_summary::{Verdict, after_elections, observe};
use crate::confirmation::Confirm;
use crate::output::Format;
use crate::time::{show_bytes, show_duration};
use crate::{CliError, ContextArgs};

/// How long a replacement with an unknown outcome is retried.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(60);
/// The time limit for querying the cluster's status after a command has failed.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(10);

/// Commands on the cluster.
#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Shows the cluster's health, its nodes, and each partition's leader, lag and corrupt entries.
    ///
    /// Example: `fleetline cluster status`.
    Status {
        /// Print JSON instead of tables.
        #[arg(long)]
        json: bool,
        /// Exit with 1 if there is a health issue other than a notice, as `cluster health` does.
        #[arg(long)]
        check: bool,
    },
    /// Lists the health issues of all nodes with their remedies, and exits with 1 unless all are notices.
    ///
    /// Example: `fleetline cluster health`. The checks cover nodes, leaders, disks, limits, clocks and
    /// certificates. Elections and short bursts are not reported.
    Health {
        /// Print JSON with the hub's state and the stable ID of each issue.
        #[arg(long)]
        json: bool,
    },
    /// Shows the progress and remaining time of replica moves.
    ///
    /// Example: `fleetline cluster moves`, after you drain, replace or add a node.
    Moves {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Compares the replicas of all partitions now, and exits with 1 if any differ.
    ///
    /// Example: `fleetline cluster compare`, after a disk error. The cluster also does this once a day. A replica
    /// that differs from the majority is rebuilt. The cluster stays available; a partition with several GiB of
    /// twins takes about a minute.
    Compare {
        /// How long to wait for partitions that have no leader.
        #[arg(long, default_value = "1h", value_parser = parse_timeout, value_name = "TIME")]
        wait: Duration,
        /// Print each partition's result as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Creates a join token for new nodes.
    ///
    /// Example: `fleetline serve --data ./n2 --join "$(fleetline cluster token)"`. Once the cluster has three
    /// nodes, every partition gets three replicas automatically. Anyone with the token can add a node, so keep it
    /// secret.
    #[command(visible_alias = "add")]
    Token {
        /// How long the token is valid, at most one day.
        #[arg(long, default_value = "1h", value_parser = parse_duration)]
        valid_for: Duration,
        /// How many nodes can join with the token.
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=100))]
        uses: u32,
    },
    /// Lists valid join tokens, or revokes a token.
    ///
    /// Example: `fleetline cluster tokens --revoke 3f00c0ffee000001`. Nodes that have already joined are not
    /// affected.
    Tokens {
        /// The ID of the token to revoke.
        #[arg(long, value_name = "ID")]
        revoke: Option<String>,
    },
    /// Moves all replicas and leaders off a node, to prepare for decommissioning it.
    ///
    /// Example: `fleetline cluster drain 2`, then `fleetline cluster decommission 2`, which waits for the drain.
    /// `fleetline cluster status` shows the progress, and `fleetline cluster undrain 2` cancels the drain.
    Drain {
        /// The node's name or ID.
        node: NodeName,
        /// Drain even if too few nodes remain to keep the replication factor.
        #[arg(long)]
        fewer_replicas: bool,
    },
    /// Cancels a drain, so that the node accepts replicas again.
    ///
    /// Example: `fleetline cluster undrain 2`. Replicas return gradually as the cluster rebalances.
    Undrain {
        /// The node's name or ID.
        node: NodeName,
    },
    /// Decommissions a drained node, or with --force a node that is permanently lost.
    ///
    /// Example: `fleetline cluster drain 2 && fleetline cluster decommission 2`. The node's ID is never reused. Even
    /// --force refuses a node that still responds, holds the only copy of a partition, or is needed for a majority.
    Decommission {
        /// The node's name or ID.
        node: NodeName,
        /// Remove the node although it holds replicas. Use this only for a node that will never return.
        #[arg(long)]
        force: bool,
        /// How long to wait for the drain to finish.
        #[arg(long, default_value = "5m", value_parser = parse_timeout, value_name = "TIME")]
        wait: Duration,
    },
    /// Evicts a stolen or compromised node and revokes its certificates. The node can be running.
    ///
    /// Example: `fleetline cluster evict 2`. The node leaves all Raft groups, and other nodes refuse its
    /// connections. The command fails if the remaining nodes need it for a majority. Afterwards, rotate the secrets
    /// that were on its disk.
    Evict {
        /// The node's name or ID.
        node: NodeName,
    },
    /// Shows the cluster's certificate authority (CA), or rotates it without downtime.
    ///
    /// Example: `fleetline cluster ca begin`, then `use`, then `finish`. Each step prints its progress and
    /// what to do next. Until the last step, both CAs are trusted.
    Ca {
        /// The next step.
        #[arg(value_enum)]
        step: Option<AuthorityStep>,
    },
    /// Moves the replicas of a lost node to another node, and removes the lost node.
    ///
    /// Example: node 2 has lost its disk. Start a new node with a join token. If it becomes node 4, run `fleetline
    /// cluster replace 2 4`. The command fails if the lost node still responds, or if the new node cannot take its
    /// replicas.
    Replace {
        /// The lost node's name or ID.
        old: NodeName,
        /// The name or ID of the node that takes its place.
        new: NodeName,
    },
    /// Pins the leadership of a partition to a node.
    ///
    /// Example: `fleetline cluster transfer-leader 0 3`. The node becomes the leader once its replica has caught
    /// up. Balancing then moves other partitions instead, until you run `fleetline cluster unpin-leaders`.
    TransferLeader {
        /// The partition.
        partition: u32,
        /// The name or ID of a node that holds a replica of the partition.
        to: NodeName,
    },
    /// Shows or sets the retention time and size of each partition's log.
    ///
    /// Example: `fleetline cluster retention 7d 50GiB`. Records beyond either limit are deleted within a minute.
    /// If the hub has such records, it names their amount, and the command asks first.
    Retention {
        /// How long records are kept.
        #[arg(value_parser = parse_duration, value_name = "TIME")]
        time: Option<Duration>,
        /// The size to keep per partition, for example 50GiB. With `auto`, the size follows the disks, as in a new hub.
        /// Without it, the size stays unchanged.
        #[arg(value_parser = retention_size, value_name = "SIZE")]
        bytes: Option<u64>,
        #[command(flatten)]
        confirm: Confirm,
    },
    /// Shows or limits the bandwidth that each node uses to send replicas to other nodes.
    ///
    /// Example: `fleetline cluster move-rate 50MiB` leaves more disk and network capacity to clients while you
    /// replace a node. `none` removes the limit. The change also applies to moves in progress.
    MoveRate {
        /// Bytes per second, for example 50MiB, or none.
        #[arg(value_parser = move_rate, value_name = "RATE")]
        rate: Option<u64>,
    },
    /// Shows each node's release and feature level, and the next step of a rolling upgrade.
    ///
    /// Example: `fleetline cluster upgrade`. Upgrade one node at a time by restarting it with the new release. That
    /// needs release 0.5.0 or later, at feature level 5 or higher. The cluster's feature level rises a day after the last
    /// node is upgraded. Until then, you can roll back.
    Upgrade {
        /// `finish` raises the feature level now. After that, you cannot roll back.
        #[arg(value_enum)]
        step: Option<UpgradeStep>,
    },
    /// Runs a restart command under the cluster's rolling-restart lock, and waits until the node is ready again.
    ///
    /// Example: `fleetline cluster rolling-restart 2 -- systemctl restart fleetline`. All machines can run this at the same
    /// time, and they restart one after another. A command such as `reboot` can return before the node stops, so
    /// the lock is held until the node has restarted and is ready. If the node keeps running, the lock is released
    /// after 10 minutes, or after --wait if that is shorter.
    RollingRestart {
        /// The node's name or ID.
        node: NodeName,
        /// How long to wait for the cluster, both before and after the command.
        #[arg(long, default_value = "1h", value_parser = parse_timeout, value_name = "TIME")]
        wait: Duration,
        /// The command to run.
        #[arg(last = true, required = true, value_name = "COMMAND")]
        command: Vec<String>,
    },
    /// Explains how to create a cluster. A node creates it automatically on its first start.
    Init,
    /// Explains how to join a node. A node joins when it starts with a token or seeds.
    Join,
    /// Moves all leaders off a node and keeps them off, or with --end lets the node lead again.
    ///
    /// Example: `fleetline cluster maintenance 2`, and after the work `fleetline cluster maintenance 2 --end`. The
    /// node keeps its replicas and its clients, and stays in maintenance when it restarts. It still leads if no
    /// other node can. After 24 hours down, it counts as lost, and its replicas are rebuilt on other nodes.
    Maintenance {
        /// The node's name or ID.
        node: NodeName,
        /// End the maintenance.
        #[arg(long)]
        end: bool,
        /// How long to wait for other nodes to take over.
        #[arg(long, default_value = "2m", value_parser = parse_timeout, value_name = "TIME")]
        wait: Duration,
    },
    /// Lets the cluster balance the leaders that `transfer-leader` has pinned.
    ///
    /// Example: `fleetline cluster unpin-leaders`. `fleetline cluster status` lists the pinned leaders.
    UnpinLeaders,
    /// Shows or changes the replication factor.
    ///
    /// Example: `fleetline cluster replicas 5`, in a cluster of at least five nodes. The hub keeps serving, and
    /// `fleetline cluster moves` shows the progress.
    Replicas(ReplicasArgs),
    /// Drains and decommissions all nodes except the named nodes, and waits until they have left.
    ///
    /// Example: `fleetline cluster shrink --keep hub-0,hub-1,hub-2`. It changes nothing if a node is down or too few nodes
    /// would remain. You can repeat the command, also after an interruption.
    Shrink(ShrinkArgs),
    /// Recovers the partitions that have lost their majority, while the other partitions keep serving.
    ///
    /// Example: `fleetline cluster recover`, after two of five nodes are permanently lost. It shows the surviving replicas
    /// and asks for confirmation, because acknowledged writes can be lost. All nodes that are down are removed permanently.
    /// If the control group has lost its majority too, use `fleetline recover`.
    Recover(RecoverPartitionsArgs),
    /// Allows a restored hub to call out: starts MQTT bridges, routes, timer and stream functions, workflows, and SignalR upstreams.
    ///
    /// Example: `fleetline cluster resume`, once the original hub is off for good. Don't run it on a trial copy, which
    /// would then take messages from the live hub's bridges and repeat its calls.
    Resume {
        /// Don't ask at a terminal if nodes of another hub still run. A restored hub stops the old nodes that call it for good. A
        /// new hub starts to serve at the address of another cluster's member.
        #[arg(long)]
        yes: bool,
    },
}

/// The subcommands of `fleetline cluster upgrade`.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpgradeStep {
    /// Raise the feature level to the highest that all nodes know.
    Finish,
}

/// The retention size that lets the hub choose.
const SIZE_OF_DISKS: u64 = 0;

fn retention_size(text: &str) -> Result<u64, String> {
    if text.eq_ignore_ascii_case("auto") {
        return Ok(SIZE_OF_DISKS);
    }
    match parse_size(text).map_err(|error| error.to_string())? {
        SIZE_OF_DISKS => Err("keep at least 1MiB, or use auto".to_owned()),
        bytes => Ok(bytes),
    }
}

fn print_retention(time_ms: u64, bytes: u64, format: Format) {
    if !format.print_json(&serde_json::json!({ "retentionMs": time_ms, "retentionBytes": bytes })) {
        say!("streams are kept for {}", kept(time_ms, bytes));
    }
}

impl ClusterCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// The cause of the failure, with a hint.
    pub async fn run(self, context: &ContextArgs, format: Format) -> Result<(), CliError> {
        match self {
            ClusterCommand::Init => {
                say!(
                    "`fleetline serve --data DIR` with an empty directory creates a cluster of one node; nothing else is needed."
                );
                say!(
                    "Then `fleetline cluster token` prints a token with which other nodes join: `fleetline serve --join TOKEN`."
                );
                return Ok(());
            }
            ClusterCommand::Join => {
                say!("Create a token on a machine with the cluster's context: `fleetline cluster token`");
                say!(
                    "Start the new node with it:                            `fleetline serve --data DIR --join TOKEN`"
                );
                return Ok(());
            }
            ClusterCommand::Shrink(args) => return args.run(context).await,
            _ => {}
        }
        let admin = context.admin().await?;
        let is_removal = matches!(
            self,
            ClusterCommand::Decommission { .. }
                | ClusterCommand::Replace { .. }
                | ClusterCommand::Evict { .. }
        );
        let diagnose = if is_removal { status_summary::no_removal } else { status_summary::no_changes };
        explain_by(&admin, execute(context, &admin, self, format).await, diagnose).await
    }
}

/// Adds a remedy to the error when the control group has no majority. A command then has an unknown outcome, or finds
/// no leader.
async fn explain(admin: &Admin, result: Result<(), CliError>) -> Result<(), CliError> {
    explain_by(admin, result, status_summary::no_changes).await
}

/// Adds the reason that `diagnose` finds to the error.
async fn explain_by(
    admin: &Admin,
    result: Result<(), CliError>,
    diagnose: fn(&Status) -> Option<String>,
) -> Result<(), CliError> {
    let Err(error) = result else { return Ok(()) };
    let looked = tokio::time::timeout(DIAGNOSIS_TIMEOUT, observe(admin)).await;
    let Some(reason) = looked.ok().and_then(Result::ok).as_ref().and_then(diagnose) else {
        return Err(error);
    };
    Err(match error {
        CliError::Failed(text) => CliError::Failed(format!("{text}\nhint: {reason}")),
        CliError::Unknown(text) => CliError::Unknown(format!("{text}\nhint: {reason}")),
        usage => usage,
    })
}

async fn execute(
    context: &ContextArgs,
    admin: &Admin,
    command: ClusterCommand,
    format: Format,
) -> Result<(), CliError> {
    match command {
        ClusterCommand::Status { json, check } => {
            let status =
                if check { after_elections(|| observe(admin)).await? } else { observe(admin).await? };
            let verdict = Verdict::ask(admin, &status, check).await;
            show(&status, &verdict, json);
            return if check { verdict.check() } else { Ok(()) };
        }
        ClusterCommand::Token { valid_for, uses } => {
            say!("{}", format.single("token", &admin.create_join_token(valid_for, uses).await?));
            progress!("use it with: fleetline serve --data DIR --join TOKEN");
            progress!("on another machine, add --advertise with that machine's host name");
        }
        ClusterCommand::Drain { node, fewer_replicas } => {
            let node = node.resolve(admin).await?;
            if !fewer_replicas {
                decommission::check_replicas(admin, node).await?;
            }
            let label = admin.metadata().await?.label(node);
            admin.change(ClusterChange::Drain { node, fewer_replicas }).await?;
            say!("node {label} is being drained; `fleetline cluster status` shows the progress");
        }
        ClusterCommand::Retention { time: Some(time), bytes, confirm } => {
            let time_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
            let change =
                |is_confirmed| admin.change(ClusterChange::Retention { time_ms, bytes, is_confirmed });
            if let Err(error) = change(confirm.yes).await {
                let text = error.to_string();
                crate::confirmation::ask(fleetline_types::confirmation::refusal_in(&text).ok_or(error)?)?;
                change(true).await?;
            }
            let bytes = match bytes {
                Some(bytes) => bytes,
                None => admin.metadata().await?.retention.map_or(SIZE_OF_DISKS, |(_, bytes)| bytes),
            };
            print_retention(time_ms, bytes, format);
        }
        ClusterCommand::Retention { .. } => match admin.metadata().await?.retention {
            Some((time_ms, bytes)) => print_retention(time_ms, bytes, format),
            None => {
                return Err(CliError::Failed(
                    "the node that answered doesn't report the retention".to_owned(),
                ));
            }
        },
        ClusterCommand::MoveRate { rate } => {
            let is = match rate {
                Some(rate) => {
                    admin.change(ClusterChange::MoveRate(rate)).await?;
                    rate
                }
                None => admin.metadata().await?.move_rate,
            };
            if !format.print_json(&serde_json::json!({ "bytesPerSecond": (is > 0).then_some(is) })) {
                say!("each node sends replicas to other nodes {}", show_move_rate(is));
            }
        }
        ClusterCommand::Moves { json } => return moves::run(admin, json).await,
        ClusterCommand::Compare { wait, json } => return compare::run(admin, wait, json).await,
        ClusterCommand::Health { json } => return health::run(admin, json).await,
        ClusterCommand::Tokens { revoke } => return ca_and_tokens::tokens(admin, revoke, format).await,
        ClusterCommand::Evict { node } => {
            let node = node.resolve(admin).await?.0;
            ca_and_tokens::check_own(context, admin, node).await?;
            return ca_and_tokens::evict(admin, node).await;
        }
        ClusterCommand::Ca { step } => return ca_and_tokens::authority(admin, step, format).await,
        ClusterCommand::RollingRestart { node, wait, command } => {
            return rolling_restart::run(admin, node.resolve(admin).await?.0, wait, &command).await;
        }
        ClusterCommand::Upgrade { step } => return upgrade::run(context, admin, step, format).await,
        ClusterCommand::Undrain { node } => {
            let node = node.resolve(admin).await?;
            admin.change(ClusterChange::Undrain(node)).await?;
            say!("node {} takes replicas again", node.0);
        }
        ClusterCommand::Decommission { node, force, wait } => {
            let node = node.resolve(admin).await?;
            let metadata = admin.metadata().await?;
            let is_missed = force && decommission::check_replicas_without(&metadata, node).is_err();
            decommission::ask(admin, ClusterChange::Remove { node, force }, node, wait).await?;
            say!("node {} is removed; its id is never used again", metadata.label(node));
            if is_missed {
                progress!(
                    "partitions keep their remaining copies, but survive fewer failures until you add a node \
                     (`fleetline cluster token`)"
                );
            }
        }
        ClusterCommand::Replace { old, new } => {
            let (old, new) = (old.resolve(admin).await?, new.resolve(admin).await?);
            decommission::ask(admin, ClusterChange::Replace { old, new }, old, REPLACE_TIMEOUT).await?;
            say!("node {} replaces node {}; `fleetline cluster status` shows the progress", new.0, old.0);
        }
        ClusterCommand::TransferLeader { partition, to } => {
            let (partition, to) = (PartitionId(partition), to.resolve(admin).await?);
            admin.change(ClusterChange::TransferLeader { partition, to }).await?;
            say!("node {} is the preferred leader of partition {} and takes over", to.0, partition.0);
        }
        ClusterCommand::Maintenance { node, end, wait } => {
            return maintenance_mode::run(admin, node.resolve(admin).await?, end, wait).await;
        }
        ClusterCommand::UnpinLeaders => return maintenance_mode::unpin(admin).await,
        ClusterCommand::Replicas(args) => return args.run(admin, format).await,
        ClusterCommand::Recover(args) => return args.run(admin).await,
        ClusterCommand::Resume { yes } => return resume::run(admin, yes).await,
        ClusterCommand::Init | ClusterCommand::Join | ClusterCommand::Shrink(_) => {}
    }
    Ok(())
}

/// Parses a rate in bytes per second, or `none` as 0. Below 1 MiB/s, one chunk would take longer than followers wait.
fn move_rate(text: &str) -> Result<u64, String> {
    if text.eq_ignore_ascii_case("none") || text == "0" {
        return Ok(0);
    }
    match parse_size(text.strip_suffix("/s").unwrap_or(text)).map_err(|error| error.to_string())? {
        rate if rate < 1 << 20 => Err(format!("{text}: give at least 1MiB (per second), or none")),
        rate => Ok(rate),
    }
}

fn show_move_rate(rate: u64) -> String {
    match rate {
        0 => "as fast as it can".to_owned(),
        rate => format!("at up to {} per second", show_bytes(rate)),
    }
}

/// Formats the retention limits as the arguments of `retention`.
fn kept(time_ms: u64, bytes: u64) -> String {
    // A hub reports the largest size until it has measured its disks.
    if [SIZE_OF_DISKS, fleetline_types::streams::RETENTION_BYTES_MAX].contains(&bytes) {
        return format!("{} and a size that follows the disks", show_duration(time_ms));
    }
    format!("{} and {} a partition", show_duration(time_ms), show_bytes(bytes))
}

/// The cluster's status, combined from the reports of all nodes.
struct Status {
    metadata: Metadata,
    /// Each partition as its leader reports it, or as any replica reports it if there is no leader.
    partitions: BTreeMap<u32, PartitionInfo>,
    /// The number of groups that each node is a member of.
    replicas: BTreeMap<NodeId, usize>,
    leads: BTreeMap<NodeId, usize>,
    silent: Vec<NodeId>,
    /// Fetched only for display.
    choices: LeaderChoices,
}

impl Status {
    /// Whether every node is alive and has answered.
    fn all_up(&self) -> bool {
        self.silent.is_empty() && self.metadata.nodes.iter().all(|info| info.alive)
    }
}

/// Asks all nodes for a report that is a list. Returns all rows, and a message for each node that gave none.
async fn rows_of_all(
    admin: &Admin,
    report: Report,
    name: &'static str,
) -> Result<(Vec<Value>, Vec<String>), CliError> {
    let (mut rows, mut silent) = (Vec::new(), Vec::new());
    let parse = |text: String| serde_json::from_str::<Vec<Value>>(&text).map_err(|error| error.to_string());
    for (node, answer) in admin.report_all(report, name).await? {
        match answer.map_err(|error| error.to_string()).and_then(parse) {
            Ok(more) => rows.extend(more),
            Err(error) => silent.push(format!("node {} doesn't tell: {error}", node.node.0)),
        }
    }
    Ok((rows, silent))
}

async fn gather(admin: &Admin) -> Result<Status, CliError> {
    let metadata = admin.metadata().await?;
    let (mut reports, mut refusal) = (Vec::new(), None);
    for report in admin.partitions().await? {
        let partitions = match report.partitions {
            Err(error) if error.kind() == fleetline_client::ErrorKind::Forbidden => {
                refusal = Some(error);
                None
            }
            answer => answer.ok(),
        };
        reports.push((report.node.node, partitions));
    }
    // A missing permission must not look like an outage.
    if let Some(refusal) = refusal
        && reports.iter().all(|(_, partitions)| partitions.is_none())
    {
        return Err(refusal.into());
    }
    Ok(summarize(metadata, reports.into_iter()))
}

/// Whether a report comes from a restored copy at the address of `node`. The copy has the hub's certificates. But the hub doesn't
/// hear it, and it leads alone a partition that the hub has placed otherwise.
fn is_from_restored_copy(metadata: &Metadata, node: NodeId, infos: &[PartitionInfo]) -> bool {
    let leads_alone = |info: &PartitionInfo| {
        let placed = metadata.leaders.iter().find(|(partition, ..)| *partition == info.partition);
        info.voters.len() == 1 && placed.is_some_and(|(.., replicas)| *replicas != info.voters)
    };
    metadata.nodes.iter().any(|info| info.node == node && !info.alive) && infos.iter().any(leads_alone)
}

/// Combines the nodes' reports. A node may still list replicas that were moved away from it, so replicas are counted
/// from the leaders' reports.
fn summarize(
    metadata: Metadata,
    reports: impl Iterator<Item = (NodeId, Option<Vec<PartitionInfo>>)>,
) -> Status {
    let mut partitions: BTreeMap<u32, (bool, PartitionInfo)> = BTreeMap::new();
    let mut silent = Vec::new();
    for (node, infos) in reports {
        let Some(infos) = infos.filter(|infos| !is_from_restored_copy(&metadata, node, infos)) else {
            silent.push(node);
            continue;
        };
        for info in infos {
            // Prefer the newest term, and its leader within that term. A deposed leader may not know it yet.
            let rank = |leads: bool, info: &PartitionInfo| (info.term, leads, info.high_watermark);
            let leads = info.leader == Some(node);
            let known = partitions.get(&info.partition.0);
            if known.is_none_or(|(led, known)| rank(leads, &info) > rank(*led, known)) {
                partitions.insert(info.partition.0, (leads, info));
            }
        }
    }
    let partitions: BTreeMap<u32, PartitionInfo> =
        partitions.into_iter().map(|(id, (_, info))| (id, info)).collect();
    let mut status = Status {
        metadata,
        partitions,
        replicas: BTreeMap::new(),
        leads: BTreeMap::new(),
        choices: LeaderChoices::default(),
        silent,
    };
    for info in status.partitions.values() {
        for node in info.voters.iter().chain(&info.learners) {
            *status.replicas.entry(*node).or_default() += 1;
        }
        if let Some(leader) = info.leader {
            *status.leads.entry(leader).or_default() += 1;
        }
    }
    status
}

fn ids(nodes: &[NodeId]) -> Vec<u64> {
    nodes.iter().map(|node| node.0).collect()
}

fn to_json(status: &Status, verdict: &Verdict) -> Value {
    let node = |info: &NodeInfo| {
        json!({
            "node": info.node.0, "client_address": info.client_address, "peer_address": info.peer_address,
            "zone": info.zone, "draining": info.draining,
            "maintenance": status.choices.maintenance.contains(&info.node.0),
            "alive": info.alive && !status.silent.contains(&info.node),
            "replicas": status.replicas.get(&info.node).copied().unwrap_or(0),
            "leads": status.leads.get(&info.node).copied().unwrap_or(0),
        })
    };
    let partition = |info: &PartitionInfo| {
        json!({
            "partition": info.partition.0, "leader": info.leader.map(|node| node.0), "term": info.term.0,
            "voters": ids(&info.voters), "learners": ids(&info.learners), "start": info.start.0,
            "end": info.high_watermark.0, "bytes": info.bytes, "lag": info.replication_lag,
            "damaged": info.damaged, "pinned_leader": status.choices.pinned_leaders.get(&info.partition.0),
        })
    };
    json!({
        "cluster": status.metadata.cluster,
        "control_leader": status.metadata.control_leader.map(|node| node.0),
        "control_voters": status.choices.control_voters,
        "durability": "quorum-fsync",
        "retention": status.metadata.retention.map(|(time_ms, bytes)| json!({ "time_ms": time_ms, "bytes": bytes })),
        "state": verdict.state(),
        "verdict": verdict.lines(&status.metadata),
        "notices": verdict.notice_lines(&status.metadata),
        "nodes": status.metadata.nodes.iter().map(node).collect::<Vec<_>>(),
        "partitions": status.partitions.values().map(partition).collect::<Vec<_>>(),
    })
}

fn show(status: &Status, verdict: &Verdict, json: bool) {
    if json {
        say!("{:#}", to_json(status, verdict));
        return;
    }
    for line in [verdict.lines(&status.metadata), verdict.notice_lines(&status.metadata)].concat() {
        say!("{line}");
    }
    let leader = status.metadata.control_leader.map_or("none".to_owned(), |node| node.0.to_string());
    let retention = status.metadata.retention;
    let retention = retention.map_or(String::new(), |(time, bytes)| format!("   kept {}", kept(time, bytes)));
    say!(
        "cluster {}   control leader {leader}   durability quorum-fsync{retention}\n",
        status.metadata.cluster
    );
    let address = status.metadata.nodes.iter().map(|info| info.client_address.len()).fold(22, usize::max);
    say!(
        "{:>5}  {:<address$} {:<10} {:<11} {:>5} {:>8}",
        "node",
        "address",
        "zone",
        "state",
        "leads",
        "replicas"
    );
    for info in &status.metadata.nodes {
        let state = match (info.alive && !status.silent.contains(&info.node), info.draining) {
            (false, _) => "away",
            (true, true) => "draining",
            (true, false) if status.choices.maintenance.contains(&info.node.0) => "maintenance",
            (true, false) => "alive",
        };
        let zone = if info.zone.is_empty() { "-" } else { &info.zone };
        let count = |map: &BTreeMap<NodeId, usize>| map.get(&info.node).copied().unwrap_or(0);
        let leads = count(&status.leads);
        let replicas = count(&status.replicas);
        say!(
            "{:>5}  {:<address$} {zone:<10} {state:<11} {leads:>5} {replicas:>8}",
            info.node.0,
            info.client_address
        );
    }
    if !status.all_up() {
        say!("(away: the node is down or can't be reached)");
    }
    // In a cluster of three, every node votes.
    if let Some(voters) = status.choices.control_voters.as_ref().filter(|_| status.metadata.nodes.len() > 3) {
        say!("(control voters: {})", Vec::from_iter(voters.iter().map(u64::to_string)).join(", "));
    }
    for (partition, node) in &status.choices.pinned_leaders {
        say!("(the leadership of partition {partition} is pinned to node {node})");
    }
    // Terms and offsets are long after a restore or a recovery.
    let width = |least: usize, number: fn(&PartitionInfo) -> u64| {
        status.partitions.values().map(|info| number(info).to_string().len()).fold(least, usize::max)
    };
    let term = width(5, |info| info.term.0);
    let offset = width(12, |info| info.high_watermark.0);
    say!(
        "\n{:>9} {:>6} {:>term$}  {:<12} {:<9} {:>offset$} {:>offset$} {:>6} {:>12} {:>7}",
        "partition",
        "leader",
        "term",
        "voters",
        "learners",
        "start",
        "end",
        "lag",
        "bytes",
        "damaged"
    );
    for info in status.partitions.values() {
        let list = |nodes: &[NodeId]| {
            let text: Vec<String> = nodes.iter().map(|node| node.0.to_string()).collect();
            if text.is_empty() { "-".to_owned() } else { text.join(",") }
        };
        say!(
            "{:>9} {:>6} {:>term$}  {:<12} {:<9} {:>offset$} {:>offset$} {:>6} {:>12} {:>7}",
            info.partition.0,
            info.leader.map_or("none".to_owned(), |node| node.0.to_string()),
            info.term.0,
            list(&info.voters),
            list(&info.learners),
            info.start.0,
            info.high_watermark.0,
            info.replication_lag,
            info.bytes,
            info.damaged
        );
    }
}

#[cfg(test)]
mod tests {
    use fleetline_client::model::Release;
    use fleetline_types::{Offset, Term, TimestampMs};

    use super::*;

    pub(super) fn metadata(draining: &[u64], replicas: &[u64]) -> Metadata {
        let node = |id: u64| NodeInfo {
            node: NodeId(id),
            client_address: format!("n{id}:4433"),
            peer_address: format!("n{id}:4434"),
            zone: String::new(),
            draining: draining.contains(&id),
            alive: true,
        };
        let replicas = replicas.iter().copied().map(NodeId).collect();
        Metadata {
            cluster: "c".to_owned(),
            node: NodeId(1),
            partitions: 1,
            nodes: (1..=4).map(node).collect(),
            leaders: vec![(PartitionId(0), Some(NodeId(1)), replicas)],
            control_leader: Some(NodeId(1)),
            release: Release::default(),
            retention: None,
            era: 0,
            move_rate: 0,
        }
    }

    /// As people type it; what would stop every transfer is refused.
    #[test]
    fn move_rates() {
        let read = |text| move_rate(text).map(show_move_rate);
        for (text, shown) in [("50MiB", "50MiB"), ("1 GiB/s", "1GiB")] {
            assert_eq!(read(text).unwrap(), format!("at up to {shown} per second"));
        }
        assert_eq!((read("none"), read("None"), move_rate("0")), (read("0"), read("none"), Ok(0)));
        assert!(move_rate("100").unwrap_err().contains("at least 1MiB"));
    }

    pub(super) fn info(leader: Option<u64>, term: u64, voters: &[u64]) -> PartitionInfo {
        PartitionInfo {
            partition: PartitionId(0),
            leader: leader.map(NodeId),
            term: Term(term),
            voters: voters.iter().copied().map(NodeId).collect(),
            learners: Vec::new(),
            start: Offset(0),
            high_watermark: Offset(9),
            last_enqueued: TimestampMs(0),
            bytes: 0,
            log_bytes: 0,
            replication_lag: 0,
            apply_lag: 0,
            damaged: 0,
        }
    }

    /// The leader of the newest term speaks for its partition: a deposed one and a node that the
    /// partition has left are not believed, and the latter counts as empty.
    #[test]
    fn the_newest_leader_speaks() {
        let reports = [
            (NodeId(1), Some(vec![info(Some(1), 3, &[1, 2, 3])])),
            (NodeId(2), Some(vec![info(Some(2), 4, &[2, 3, 4])])),
            (NodeId(3), None),
            (NodeId(4), Some(vec![info(Some(2), 4, &[2, 3])])),
        ];
        let status = summarize(metadata(&[1], &[2, 3, 4]), reports.into_iter());
        assert_eq!(ids(&status.partitions[&0].voters), [2, 3, 4]);
        assert_eq!(status.replicas.get(&NodeId(1)), None);
        assert_eq!(status.leads, BTreeMap::from([(NodeId(2), 1)]));
        assert_eq!(status.silent, [NodeId(3)]);
        let json = to_json(&status, &Verdict::default());
        assert_eq!((&json["nodes"][0]["replicas"], &json["nodes"][2]["alive"]), (&0.into(), &false.into()));
    }
}
