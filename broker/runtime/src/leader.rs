//! Runs tasks on the node that leads a partition.
//!
//! A node learns late that it has lost a leadership, so the old and the new leader's task can overlap. A task must
//! fence its writes: with its term (`cursor::Checkpoint`), or with compare-and-set (`documents`).

use std::collections::BTreeMap;
use std::time::Duration;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::DeviceHub;
use fleetline_types::{NodeId, PartitionId, Term};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

/// The delay before a task that has panicked is started again.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The leader of a partition and its term, as far as this node knows.
pub fn leader_of(devices: &dyn DeviceHub, partition: PartitionId) -> Option<(NodeId, Term)> {
    if partition.stream_number().is_some() {
        return devices.stream_leader(partition);
    }
    let index = match partition.number_of_topics() {
        Some(number) => devices.partitions() + number,
        None if partition.0 < devices.partitions() => partition.0,
        None => return None,
    };
    let (leader, term) = *devices.leaders().borrow().get(index as usize)?;
    Some((leader?, term))
}

/// The term in which this node leads a partition; `None` if it doesn't.
pub fn leading_term(devices: &dyn DeviceHub, partition: PartitionId) -> Option<Term> {
    let (leader, term) = leader_of(devices, partition)?;
    (leader.0 == devices.place().node).then_some(term)
}

/// Waits until `condition` returns a value. It is evaluated again after each change of a setting or of a leader.
pub async fn wait_for<T>(cluster: &dyn Cluster, mut condition: impl FnMut() -> Option<T>) -> T {
    let mut settings = cluster.changes();
    let mut leaders = cluster.devices().leaders();
    loop {
        settings.mark_unchanged();
        leaders.mark_unchanged();
        if let Some(value) = condition() {
            return value;
        }
        let changed = tokio::select! {
            biased;
            changed = settings.changed() => changed,
            changed = leaders.changed() => changed,
        };
        if changed.is_err() {
            // The node is stopping, and cancels the caller.
            return std::future::pending().await;
        }
    }
}

/// Runs `task` for each of `partitions` that this node leads, and cancels it when the term ends.
///
/// `partitions` is evaluated again after each change of a setting. Return no partitions to switch the tasks off.
pub async fn while_leading<P, F>(
    cluster: &dyn Cluster,
    mut partitions: impl FnMut() -> P,
    mut task: impl FnMut(PartitionId, Term) -> F,
) where
    P: IntoIterator<Item = PartitionId>,
    F: Future<Output = ()> + Send + 'static,
{
    let devices = cluster.devices();
    let with_term = |partition| Some((partition, leading_term(devices.as_ref(), partition)?));
    let led = || partitions().into_iter().filter_map(with_term).collect();
    supervise(cluster, led, |partition, term| task(*partition, *term)).await;
}

/// Keeps one task running for each entry of `wanted`, which is evaluated again after each change of a setting or of a
/// leader. A task is cancelled when its key disappears, and is replaced when its value changes.
///
/// A task that returns isn't started again for the same value. A task that panics is. Dropping this future cancels all
/// tasks.
pub async fn supervise<K, V, F>(
    cluster: &dyn Cluster,
    wanted: impl FnMut() -> BTreeMap<K, V>,
    task: impl FnMut(&K, &V) -> F,
) where
    K: Ord,
    V: PartialEq,
    F: Future<Output = ()> + Send + 'static,
{
    let (_never_sent, unchanging) = watch::channel(());
    supervise_on(cluster, unchanging, wanted, task).await;
}

/// Like [`supervise`], but `wanted` is also evaluated after each change of `input`.
pub async fn supervise_on<T, K, V, F>(
    cluster: &dyn Cluster,
    mut input: watch::Receiver<T>,
    mut wanted: impl FnMut() -> BTreeMap<K, V>,
    mut task: impl FnMut(&K, &V) -> F,
) where
    K: Ord,
    V: PartialEq,
    F: Future<Output = ()> + Send + 'static,
{
    let mut settings = cluster.changes();
    let mut leaders = cluster.devices().leaders();
    let mut tasks = JoinSet::new();
    let mut running: BTreeMap<K, (V, AbortHandle)> = BTreeMap::new();
    loop {
        settings.mark_unchanged();
        leaders.mark_unchanged();
        input.mark_unchanged();
        let entries = wanted();
        running.retain(|key, (value, handle)| {
            let is_wanted = entries.get(key) == Some(&*value);
            if !is_wanted {
                handle.abort();
            }
            is_wanted
        });
        for (key, value) in entries {
            running.entry(key).or_insert_with_key(|key| {
                let handle = tasks.spawn(task(key, &value));
                (value, handle)
            });
        }
        let changed = tokio::select! {
            biased;
            Some(ended) = tasks.join_next() => {
                if let Some(error) = ended.err().filter(|error| error.is_panic()) {
                    tracing::error!(%error, "a background task has panicked, and is started again");
                    running.retain(|_, (_, handle)| handle.id() != error.id());
                    tokio::time::sleep(RESTART_DELAY).await;
                }
                Ok(())
            }
            changed = input.changed() => changed,
            changed = settings.changed() => changed,
            changed = leaders.changed() => changed,
        };
        if changed.is_err() {
            // The node is stopping.
            return;
        }
    }
}
