//! Directed runs in which a replica is out of date without knowing it. [`Staleness`] lists them.
//!
//! Random faults don't lead there. A healed link delivers the news of an election together with the older answers, and peers
//! recognize an old copy of a disk by its starts before a leader sees its log.

use std::sync::Arc;
use std::time::Duration;

use fleetline_log::NodeLog;
use fleetline_raft_transport::memory::CutMode;
use fleetline_types::{GroupId, MemberId, PartitionId};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::interceptor::Rule;
use crate::ledger::{self, LedgerClients};
use crate::options::{Options, Staleness};
use crate::report::Report;
use crate::stream::REQUEST_TIMEOUT;
use crate::watch::Watch;

const PARTITION: PartitionId = PartitionId(0);
const CONSUMER_GROUP: &str = "consumer";
const OWNER: MemberId = MemberId(1);
/// Longer than a round trip with a sync, and much shorter than a read waits for its majority.
const MOMENT: Duration = Duration::from_millis(50);
/// Enough for an election, and for the last commit to reach all followers.
const SETTLING_TIME: Duration = Duration::from_secs(3);
/// A rollback loses the writes of this time. Catching up with them takes many round trips.
const ROLLED_BACK_TIME: Duration = Duration::from_secs(10);
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// A run that doesn't reach its situation fails.
pub(crate) async fn run(options: &Options, watch: &Arc<Watch>, kind: Staleness) -> Result<Report, String> {
    match kind {
        Staleness::DelayedAnswers => delay_answers(options, watch).await,
        Staleness::RolledBackDisk => roll_back_disk(options, watch).await,
    }
}

/// A deposed leader must not name an owner that its successor has replaced. No other clients run, because the leader's log
/// has to end with the entries whose answers are delayed.
async fn delay_answers(options: &Options, watch: &Arc<Watch>) -> Result<Report, String> {
    let cluster = Cluster::bootstrap(options.clone(), watch.clone()).await?;
    sleep(SETTLING_TIME).await;
    let node_index = claim(&cluster, 1).await?;
    sleep(SETTLING_TIME).await;
    let leader = cluster.node(node_index);
    let replica = cluster.replica(node_index, PARTITION).ok_or("the leader doesn't run")?;
    let followers = [cluster.node(node_index + 1), cluster.node(node_index + 2)];

    followers.iter().for_each(|node| node.interceptor.set(Rule::HoldAppendAnswers(leader.id)));
    let delayed_epochs = [2, 3];
    for (earlier, epoch) in delayed_epochs.into_iter().enumerate() {
        let replica = replica.clone();
        spawn_local(async move { replica.claim(CONSUMER_GROUP, OWNER, epoch).await.is_ok() });
        let is_answered = || followers.iter().all(|node| node.interceptor.held_count() > earlier);
        until("both followers answer an append", is_answered).await?;
    }

    // The connections stay open, and the leader hears nothing of the election.
    leader.interceptor.set(Rule::DropRequests);
    cluster.network.set_cut_mode(CutMode::Hang);
    followers.iter().for_each(|node| cluster.network.cut(leader.id, node.id));
    until("another node leads", || cluster.leader(PARTITION).is_some_and(|new| new != node_index)).await?;
    let newest_epoch = 4;
    claim(&cluster, newest_epoch).await?;

    // The first answer causes a commit-only append, which ends at the same entry as the append of the second answer.
    let release = async {
        for _ in delayed_epochs {
            sleep(MOMENT).await;
            followers.iter().for_each(|node| node.interceptor.release_one());
        }
        sleep(MOMENT).await;
    };
    let (read, ()) = tokio::join!(timeout(REQUEST_TIMEOUT, replica.checkpoint_read(CONSUMER_GROUP)), release);
    if let Ok(Ok(read)) = read
        && read.epoch < newest_epoch
    {
        return Err(format!(
            "P8: {} reads epoch {} after epoch {newest_epoch} was acknowledged",
            leader.id, read.epoch
        ));
    }
    let status = replica.group().status();
    if !status.is_leader || status.applied < status.last {
        return Err(format!("vacuous: the deposed leader hasn't counted the delayed answers: {status:?}"));
    }

    cluster.nodes.iter().for_each(|node| node.interceptor.set(Rule::Pass));
    cluster.network.heal_all();
    until("the deposed leader learns the new term", || replica.group().leader().1 > status.term).await?;
    claim(&cluster, newest_epoch + 1).await?;
    Ok(LedgerClients::report(&[], &cluster, 1))
}

/// A follower that was told of its loss must still know it after a checkpoint and a restart. `watch/log.rs` checks that.
async fn roll_back_disk(options: &Options, watch: &Arc<Watch>) -> Result<Report, String> {
    let (cluster, clients) = ledger::start_hub(options, watch).await?;
    let mut rng = cluster.rng(98);
    sleep(SETTLING_TIME).await;
    let node_index = (clients[0].leader()?.0 + 1 + rng.below(2)) % cluster.count();
    let node = cluster.node(node_index);
    let group = GroupId::of_partition(PARTITION);
    let log = || node.running().map(|running| running.log.clone()).ok_or("the follower doesn't run");
    let is_distrusted = || log().is_ok_and(|log| log.state(group).amnesia);

    // The image has the node's latest start and a matching durable mark, so only the leader can notice the loss.
    let disk = node.disk.borrow().crash_all_kept();
    let state = node.state.borrow().crash(rng.next());
    sleep(ROLLED_BACK_TIME).await;
    let had = log()?.state(group).durable;
    log()?.excuse_unreported_loss(group);
    cluster.die(node_index, false, rng.next());
    node.disk.replace(disk);
    node.state.replace(state);
    sleep(MOMENT).await;
    cluster.start(node_index).await?;
    until("the leader tells the follower of its loss", is_distrusted).await?;

    log()?.write_pending_and_mark();
    if log()?.state(group).durable >= had {
        return Err("vacuous: the follower has caught up before its restart".to_owned());
    }
    cluster.shut_down(node_index);
    sleep(MOMENT).await;
    cluster.start(node_index).await?;
    until("the follower may vote again", || !is_distrusted()).await?;
    ledger::finish(&cluster, &clients).await?;
    Ok(LedgerClients::report(&clients, &cluster, 1))
}

/// Claims the partition at the newest leader, and returns that leader's node index. A new leader refuses commands at
/// first.
async fn claim(cluster: &Cluster, epoch: u64) -> Result<u64, String> {
    let claimed = async {
        loop {
            if let Some(node_index) = cluster.leader(PARTITION)
                && let Some(leader) = cluster.replica(node_index, PARTITION)
                && leader.claim(CONSUMER_GROUP, OWNER, epoch).await.is_ok()
            {
                cluster.note(("claim", node_index, epoch));
                return node_index;
            }
            sleep(MOMENT).await;
        }
    };
    timeout(STEP_TIMEOUT, claimed).await.map_err(|_| format!("liveness: no leader accepts epoch {epoch}"))
}

/// Returns within a millisecond after `is_reached` has become true.
async fn until(what: &str, is_reached: impl Fn() -> bool) -> Result<(), String> {
    let reached = async {
        while !is_reached() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(STEP_TIMEOUT, reached).await.map_err(|_| format!("liveness: timed out waiting until {what}"))
}
