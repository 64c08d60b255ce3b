//! The case `resize`: a cluster grows from three nodes to nine and shrinks again, while a producer sends at a fixed rate.
//!
//! The rate and the batch size are the same in all phases, so their CPU times per message can be compared. Each
//! size is also measured without load, because a node has a fixed cost that weighs more at a lower rate.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::sync::Arc;
use std::time::Duration;

use fleetline_client::{Client, Producer, Record};
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use serde_json::json;
use tokio::time::{Instant, interval, sleep};

use super::ledger::{self, Ledger};
use super::{NODES, line, measured};
use crate::fleetline::{self, Cluster};
use crate::load::{Measured, Phases, Tally, Target, Units};
use crate::mqtt::dial;
use crate::report::{Line, round};
use crate::{Arguments, Outcome, Report, operations};

const NODES_MAX: usize = 9;
const REPLICAS: usize = 3;
/// The messages of a batch, which are all of one device.
const BATCH: u32 = 100;
/// How long the load runs before a measurement, and between two checks whether a change has finished.
const LOAD_STEP: Duration = Duration::from_secs(3);
/// How long partitions take to quiesce, and moved replicas to be deleted.
const SETTLE_TIME: Duration = Duration::from_secs(6);
/// The maximum duration of a measurement without load.
const IDLE_TIME_MAX: Duration = Duration::from_secs(5);
const MOVE_TIMEOUT: Duration = Duration::from_secs(1800);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub async fn run(arguments: &Arguments, report: &mut Report) -> Outcome<()> {
    let (partitions, duration) = (arguments.scale.partitions, arguments.duration());
    let mut cluster = fleetline::start(NODES, partitions, &[]).await?;
    wait_balanced(&mut cluster, NODES, partitions).await?;
    let ledger = Ledger::default();
    let target =
        Batches { producer: Arc::new(cluster.client.producer(Default::default())?), ledger: ledger.clone() };
    let batches_per_s = f64::from(arguments.scale.message_rate) / f64::from(BATCH);
    let mut load = Load { units: Units { target, in_flight: 1 }, batches_per_s, first_cpu: None };

    report.print(load.steady("resize-at-3", &mut cluster, duration).await?)?;
    report.print(load.during("resize-3-to-9", grow(&mut cluster, partitions)).await?)?;
    report.print(load.steady("resize-at-9", &mut cluster, duration).await?)?;
    report.print(load.during("resize-9-to-3", shrink(&mut cluster, partitions)).await?)?;
    report.print(load.steady("resize-at-3-again", &mut cluster, duration).await?)?;
    report.print(line("resize-stored", Measured::default(), ledger.check(&cluster.client, partitions).await?))
}

async fn grow(cluster: &mut Cluster, partitions: u32) -> Outcome<()> {
    for number in NODES..NODES_MAX {
        let token = cluster.client.admin().create_join_token(MOVE_TIMEOUT, 0).await?;
        fleetline::join(&mut cluster.servers, number, &token)?;
    }
    wait_balanced(cluster, NODES_MAX, partitions).await
}

async fn shrink(cluster: &mut Cluster, partitions: u32) -> Outcome<()> {
    let arguments = ["cluster", "shrink", "--keep", "1,2,3", "--context"].map(OsStr::new);
    operations::command(&[&arguments[..], &[cluster.context.as_os_str()]].concat()).await?;
    cluster.servers.keep_first(NODES)?;
    wait_balanced(cluster, NODES, partitions).await
}

async fn wait_balanced(cluster: &mut Cluster, nodes: usize, partitions: u32) -> Outcome<()> {
    let (begun, mut shown) = (Instant::now(), String::new());
    loop {
        cluster.servers.check()?;
        let (leaders, replicas) = placement(&cluster.client).await?;
        let partitions = partitions as usize;
        if is_even(&leaders, nodes, partitions) && is_even(&replicas, nodes, REPLICAS * partitions) {
            return Ok(());
        }
        let state = format!("leaders per node {leaders:?}, replicas {replicas:?}");
        if begun.elapsed() > MOVE_TIMEOUT {
            return Err(format!("the cluster did not balance: {state}").into());
        }
        if state != shown {
            eprintln!("  {state}");
            shown = state;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The number of leaders and of replicas on each node, without the partitions that are moving.
async fn placement(client: &Client) -> Outcome<(Vec<usize>, Vec<usize>)> {
    let (mut leaders, mut replicas) = (Vec::new(), BTreeMap::new());
    for node in client.admin().partitions().await? {
        let mut led = 0;
        for info in node.partitions.iter().flatten() {
            if info.leader == Some(node.node.node)
                && info.voters.len() == REPLICAS
                && info.learners.is_empty()
            {
                led += 1;
                info.voters.iter().for_each(|voter| *replicas.entry(*voter).or_insert(0usize) += 1);
            }
        }
        leaders.push(led);
    }
    Ok((leaders, replicas.into_values().collect()))
}

/// Whether `total` is spread over this many nodes, with differences of at most one.
fn is_even(counts: &[usize], nodes: usize, total: usize) -> bool {
    let share = total / nodes..=total.div_ceil(nodes);
    counts.len() == nodes
        && counts.iter().sum::<usize>() == total
        && counts.iter().all(|count| share.contains(count))
}

#[derive(Clone)]
struct Batches {
    producer: Arc<Producer>,
    ledger: Ledger,
}

impl Target for Batches {
    async fn send(&self, number: u64) -> Outcome<()> {
        let device = dial::device(number as usize);
        let numbers: Vec<usize> = (0..BATCH).map(|_| self.ledger.issue()).collect();
        let bodies: Vec<String> = numbers.iter().copied().map(ledger::body).collect();
        let records: Vec<Record<'_>> =
            bodies.iter().map(|body| Record::new(&device, body.as_bytes())).collect();
        for receipt in self.producer.send_many(records).await? {
            receipt.await?;
        }
        numbers.into_iter().for_each(|number| self.ledger.acknowledge(number));
        Ok(())
    }
}

struct Load {
    units: Units<Batches>,
    batches_per_s: f64,
    /// The CPU seconds per million messages of the first steady phase, with and without the idle cost.
    first_cpu: Option<(f64, f64)>,
}

impl Load {
    /// Measures a cluster in which nothing moves.
    async fn steady(&mut self, case: &str, cluster: &mut Cluster, duration: Duration) -> Outcome<Line> {
        let idle_cores = idle_cores(cluster, duration.min(IDLE_TIME_MAX)).await?;
        self.units.open(self.batches_per_s, LOAD_STEP).await?;
        let (cpu_before, begun) = (cluster.servers.cpu_seconds()?, Instant::now());
        let tally = self.units.open(self.batches_per_s, duration).await?;
        let (cpu_seconds, took) = (cluster.servers.cpu_seconds()? - cpu_before, begun.elapsed());
        let measured = per_message(measured(&tally, took, cpu_seconds, cluster.servers.rss_mib()?));
        let busy_cores = cpu_seconds / took.as_secs_f64();
        let without_idle = (busy_cores - idle_cores) / measured.per_s * 1e6;
        let (first, first_without_idle) =
            *self.first_cpu.get_or_insert((measured.cpu_s_per_million, without_idle));
        let ratio = measured.cpu_s_per_million / first;
        let details = json!({
            "busy_cores": round(busy_cores),
            "idle_cores": round(idle_cores),
            "ratio_without_idle": round(without_idle / first_without_idle),
        });
        Ok(line(case, measured, details).with_ratio(Some(ratio)))
    }

    /// Measures the latency until a change of the cluster has finished.
    async fn during(&mut self, case: &str, change: impl Future<Output = Outcome<()>>) -> Outcome<Line> {
        let (begun, is_done) = (Instant::now(), Cell::new(false));
        let changing = async {
            change.await?;
            is_done.set(true);
            Outcome::Ok(begun.elapsed())
        };
        let sending = async {
            let mut tally = Tally::new()?;
            // A step doesn't wait for the answers of the previous step, so the load continues during a stall.
            let mut starts = interval(LOAD_STEP);
            let mut steps = FuturesUnordered::<LocalBoxFuture<'_, Outcome<Tally>>>::new();
            let per_s = self.batches_per_s;
            loop {
                tokio::select! {
                    _ = starts.tick(), if !is_done.get() => {
                        let mut units = Units { target: self.units.target.clone(), in_flight: 1 };
                        steps.push(async move { units.open(per_s, LOAD_STEP).await }.boxed_local());
                    }
                    Some(step) = steps.next() => tally.add(step?)?,
                    else => break,
                }
            }
            Outcome::Ok(tally)
        };
        let (took, tally) = tokio::try_join!(changing, sending)?;
        let details = json!({ "took_s": round(took.as_secs_f64()), "max_ms": tally.millis(1.0), "first_error": tally.errors().1 });
        Ok(line(case, per_message(measured(&tally, begun.elapsed(), 0.0, 0)), details))
    }
}

/// The CPU seconds per second that all nodes together use without load.
async fn idle_cores(cluster: &mut Cluster, duration: Duration) -> Outcome<f64> {
    sleep(SETTLE_TIME).await;
    let (cpu_before, begun) = (cluster.servers.cpu_seconds()?, Instant::now());
    sleep(duration).await;
    Ok((cluster.servers.cpu_seconds()? - cpu_before) / begun.elapsed().as_secs_f64())
}

fn per_message(batches: Measured) -> Measured {
    Measured {
        per_s: batches.per_s * f64::from(BATCH),
        cpu_s_per_million: batches.cpu_s_per_million / f64::from(BATCH),
        errors: batches.errors * u64::from(BATCH),
        ..batches
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_balanced_only_when_every_node_has_its_share() {
        assert!(is_even(&[11, 10, 11], 3, 32));
        assert!(!is_even(&[11, 10, 11], 9, 32), "the new nodes have not joined");
        assert!(!is_even(&[11, 10, 10], 3, 32), "a partition is moving");
        assert!(!is_even(&[12, 10, 10], 3, 32));
    }
}
