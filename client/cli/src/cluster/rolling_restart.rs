//! `fleetline cluster rolling-restart`: restarts a node or its machine when the cluster can spare it.
//!
//! All machines may run the command at once, as unattended upgrades do. The cluster has a single restart lock (the
//! *turn*). Its holder waits until all replicas have caught up, runs the command, and then waits until the node is
//! back and has caught up.
//!
//! A command like `reboot` returns before the node stops, so its exit says nothing about the node. The lock is
//! released once the node's start count has changed.

use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use fleetline_client::model::ClusterChange;
use fleetline_client::{Admin, ClientError, HubError, NodeId};
use fleetline_saved::escape;

use super::availability_check::{Run, Survey};
use super::lock_holder::LockHolder;
use crate::CliError;
use crate::output::for_child;
use crate::time::show_duration;

/// How long the lock is held without a renewal.
const LOCK_VALIDITY: Duration = Duration::from_secs(120);
/// How often the lock is renewed.
const LOCK_RENEW_INTERVAL: Duration = Duration::from_secs(30);
/// The interval between polls of the cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for the node to stop after the command has succeeded. `shutdown -r` waits a minute.
const STOP_WAIT: Duration = Duration::from_secs(90);
/// The same after it has failed. `ssh node reboot` may fail because the reboot cuts its connection.
const STOP_WAIT_AFTER_FAILURE: Duration = Duration::from_secs(10);
/// How long the lock stays reserved after the command if the node has not stopped. This is the maximum that nodes
/// allow.
const STOP_RESERVED: Duration = Duration::from_secs(10 * 60);

/// The restart lock, held while this value exists.
struct Turn<'a> {
    admin: &'a Admin,
    holder: LockHolder,
    renewed: Option<Instant>,
    /// The hub's latest refusal, which names the other holder.
    refusal: Option<String>,
}

impl Turn<'_> {
    /// Takes the lock for `holder`. A time of zero releases the lock, unless another holder has it by now.
    async fn request(&self, holder: String, valid_for: Duration) -> Result<(), ClientError> {
        self.admin.change(ClusterChange::Turn { holder, valid_for }).await
    }

    /// Takes or renews the lock, also if an interrupted command on this machine has left it behind.
    async fn take(&self) -> Result<(), ClientError> {
        let taken = self.request(self.holder.name(), LOCK_VALIDITY).await;
        let Err(ClientError::Hub(HubError::Forbidden(refusal))) = &taken else { return taken };
        let Some(predecessor) = self.holder.ended_predecessor(refusal) else { return taken };
        self.request(predecessor, Duration::ZERO).await?;
        self.request(self.holder.name(), LOCK_VALIDITY).await
    }

    /// Takes or renews the lock. Returns `false` if another holder has it, or if the cluster cannot answer now.
    async fn hold(&mut self) -> Result<bool, CliError> {
        if self.renewed.is_some_and(|at| at.elapsed() < LOCK_RENEW_INTERVAL) {
            return Ok(true);
        }
        match self.take().await {
            Ok(()) => (self.renewed, self.refusal) = (Some(Instant::now()), None),
            Err(ClientError::Hub(HubError::Forbidden(text))) => {
                (self.renewed, self.refusal) = (None, Some(text))
            }
            Err(error) if self.renewed.is_none() && error.is_definite() => return Err(error.into()),
            // A leader may have just failed. A held lock outlasts the election.
            Err(_) => {}
        }
        Ok(self.renewed.is_some_and(|at| at.elapsed() < LOCK_VALIDITY))
    }

    /// Keeps the lock for `time`, after which it expires.
    async fn reserve(self, time: Duration) -> Result<(), CliError> {
        Ok(self.request(self.holder.name(), time).await?)
    }

    async fn give_back(self) {
        if let Err(error) = self.request(self.holder.name(), Duration::ZERO).await {
            progress!("could not release the restart lock ({error}); it expires within two minutes");
        }
    }
}

/// Watches for the restart of a node.
struct Restart {
    before: Run,
    /// The node has stopped, or has already started again.
    has_begun: bool,
}

impl Restart {
    fn observe(&mut self, now: Run) {
        self.has_begun |= match (self.before, now) {
            // A node that misses one poll may only be slow. Its start count will show whether it restarted.
            (Run::Numbered(_), Run::Unknown) => false,
            (before, now) => before != now,
        };
    }
}

/// Holds the lock and waits until the cluster can spare a node. The readiness of `except` is ignored.
async fn wait_until_well(
    turn: &mut Turn<'_>,
    except: Option<NodeId>,
    limit: Duration,
) -> Result<Survey, CliError> {
    let begun = Instant::now();
    let mut last_reason = String::new();
    loop {
        let reason = if turn.hold().await? {
            match Survey::take(turn.admin).await {
                Ok(survey) => match survey.obstacle(except) {
                    Some(obstacle) => obstacle,
                    None => return Ok(survey),
                },
                Err(error) => error.to_string(),
            }
        } else {
            let holder = turn.refusal.as_ref().map(|text| format!(": {}", escape::line(text)));
            format!("another node holds the restart lock{}", holder.unwrap_or_default())
        };
        if begun.elapsed() >= limit {
            return Err(CliError::Failed(format!("the cluster isn't healthy: {reason}")));
        }
        if reason != last_reason {
            progress!("waiting: {reason}");
            last_reason = reason;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Renews the lock and polls the node once. Returns whether the node responded.
async fn look(turn: &mut Turn<'_>, node: NodeId, restart: &mut Restart) -> bool {
    // A failed renewal is repeated at the next poll.
    drop(turn.hold().await);
    let now = Survey::take(turn.admin).await.map_or(Run::Unknown, |survey| survey.run_of(node));
    restart.observe(now);
    now != Run::Unknown
}

/// Runs the command while it holds the lock and watches the node.
async fn execute(
    turn: &mut Turn<'_>,
    node: NodeId,
    restart: &mut Restart,
    command: &[String],
) -> Result<ExitStatus, CliError> {
    let Some((program, arguments)) = command.split_first() else {
        return Err(CliError::Usage("give the command to run after --".to_owned()));
    };
    let started = tokio::process::Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(for_child(std::io::stdout()))
        .stderr(for_child(std::io::stderr()))
        .spawn();
    let mut child = started.map_err(|error| CliError::Failed(format!("{program}: {error}")))?;
    loop {
        tokio::select! {
            ended = child.wait() => return ended.map_err(|error| CliError::Failed(format!("{program}: {error}"))),
            () = async {
                look(turn, node, restart).await;
                tokio::time::sleep(POLL_INTERVAL).await;
            } => {}
        }
    }
}

/// Waits until the node has restarted. Gives up after `stop_wait` if it still runs as before, and after `limit` if it
/// doesn't answer.
async fn wait_for_restart(
    turn: &mut Turn<'_>,
    node: NodeId,
    restart: &mut Restart,
    stop_wait: Duration,
    limit: Duration,
) -> Result<(), CliError> {
    let begun = Instant::now();
    let mut is_announced = false;
    loop {
        let answers = look(turn, node, restart).await;
        if restart.has_begun || (answers && begun.elapsed() >= stop_wait) {
            return Ok(());
        }
        if begun.elapsed() >= limit {
            return Err(CliError::Failed(format!("node {} is down", node.0)));
        }
        if !std::mem::replace(&mut is_announced, true) {
            progress!("waiting: node {} has not restarted yet", node.0);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn run(
    admin: &Admin,
    node: u64,
    limit: Duration,
    command: &[String],
) -> Result<(), CliError> {
    if !admin.metadata().await?.nodes.iter().any(|info| info.node.0 == node) {
        return Err(CliError::Failed(format!(
            "there is no node {node}; `fleetline cluster status` lists them"
        )));
    }
    let id = NodeId(node);
    let mut turn = Turn { admin, holder: LockHolder::new(node), renewed: None, refusal: None };
    let before = match wait_until_well(&mut turn, Some(id), limit).await {
        Ok(survey) => survey.run_of(id),
        Err(error) => {
            if turn.renewed.is_some() {
                turn.give_back().await;
            }
            return Err(CliError::Failed(format!("nothing was done, but {error}")));
        }
    };
    let mut restart = Restart { before, has_begun: false };
    let status = match execute(&mut turn, id, &mut restart, command).await {
        Ok(status) => status,
        Err(error) => {
            turn.give_back().await;
            return Err(error);
        }
    };
    let ended = Instant::now();
    let stop_wait = if status.success() { STOP_WAIT } else { STOP_WAIT_AFTER_FAILURE };
    let mut well = wait_for_restart(&mut turn, id, &mut restart, limit.min(stop_wait), limit).await;
    let mut reserved = Duration::ZERO;
    if well.is_ok() && restart.has_begun {
        well = wait_until_well(&mut turn, None, limit.saturating_sub(ended.elapsed())).await.map(drop);
        if well.is_ok() {
            progress!("node {node} has restarted, and the cluster is healthy");
        }
    } else if well.is_ok() {
        progress!("node {node} has not restarted");
        if status.success() {
            reserved = limit.min(STOP_RESERVED).saturating_sub(ended.elapsed());
        }
    }
    if reserved.is_zero() {
        turn.give_back().await;
    } else {
        turn.reserve(reserved).await?;
        let time = show_duration(reserved.as_secs() * 1000);
        progress!("in case it stops later, no other node gets the restart lock for {time}");
    }
    if !status.success() {
        return Err(CliError::Failed(format!("the command has failed: {status}")));
    }
    well.map_err(|error| CliError::Failed(format!("the command has run, but {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_start_counts_as_a_restart() {
        use Run::{Numbered, Removed, Unknown};
        let table: [(Run, &[Run], bool); 4] = [
            (Numbered(4), &[Numbered(4), Numbered(4)], false),
            (Numbered(4), &[Unknown, Numbered(4)], false),
            (Numbered(4), &[Numbered(5)], true),
            (Numbered(4), &[Unknown, Removed], true),
        ];
        for (before, seen, expected) in table {
            let mut restart = Restart { before, has_begun: false };
            seen.iter().for_each(|now| restart.observe(*now));
            assert_eq!(restart.has_begun, expected, "{before:?}, then {seen:?}");
        }
    }
}
