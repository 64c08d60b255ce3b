//! `fleetline-jepsen routes`: routes numbered messages into PostgreSQL while leaders are killed and PostgreSQL is restarted.
//!
//! The cluster has three nodes on 127.0.0.1. Each sender numbers its messages from 0. The table has no unique key, so it keeps
//! any duplicate. In the end it must have each acknowledged message once, in its sender's order. Some additional messages
//! violate a constraint of the table, and each of these must be one dead letter.
//!
//! Not here: the variant `--mixed-fleet`, which is in `mixed`, and other faults, which `campaign` injects.

mod database;
mod mixed;

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use fleetline_client::{Client, ClientOptions, ProducerOptions, Record};
use fleetline_local_cluster::{ClusterOptions, Layout, LocalCluster, fleetline_binary};
use futures::{StreamExt, TryStreamExt};
use serde_json::{Value, json};
use tokio::task::{block_in_place, spawn_blocking};
use tokio::time::{sleep, sleep_until};

use crate::leaders;
use database::Database;

const NODES: usize = 3;
const PARTITIONS: u32 = 6;
const SENDERS: u64 = 100;
const ENDPOINT: &str = "db";
/// With a start time, a node that learns of a route late still delivers the first messages.
const START_TIME: &str = "2020-01-01T00:00:00Z";
/// The messages that are sent together, and the number of such chunks that may wait for their acknowledgement.
const CHUNK: u64 = 1000;
const CHUNKS_IN_FLIGHT: usize = 200;
/// One of this many chunks also has a message that the table refuses.
const CHUNKS_PER_REFUSAL: u64 = 100;
/// How long acknowledgements or deliveries may stall. A failing endpoint is retried at least once a minute.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

type Outcome<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// The options of the campaign.
#[derive(Args)]
pub struct Options {
    /// The messages of all senders together.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    messages: u64,
    /// The messages per second that the senders offer.
    #[arg(long, default_value_t = 20_000.0, value_parser = crate::positive)]
    rate: f64,
    /// The seconds from a node's return until the next kill.
    #[arg(long, default_value_t = 7.0, value_parser = crate::positive)]
    every: f64,
    /// The seconds from PostgreSQL's return until its next restart. Every other restart is a crash.
    #[arg(long, default_value_t = 10.0, value_parser = crate::positive)]
    restart_every: f64,
    /// The binary under test. The default is the `fleetline` beside this program.
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    #[command(flatten)]
    fleet: mixed::FleetOptions,
}

/// Runs the campaign, and returns its report.
///
/// # Errors
/// When a server doesn't start or ends by itself, a message is not acknowledged, or the run is too short for any fault.
pub async fn run(options: Options) -> Outcome<Value> {
    if options.fleet.mixed_fleet {
        return mixed::run(&options).await;
    }
    let mut database = Database::start(database::SCHEMA).await?;
    let mut cluster = block_in_place(|| start_cluster(&options, &database))?;
    let client = Client::connect(ClientOptions::from_context(cluster.context())?).await?;
    let (stop, begun) = (Arc::new(AtomicBool::new(false)), Instant::now());
    let (stop_killing, every) = (stop.clone(), Duration::from_secs_f64(options.every));
    let killer = spawn_blocking(move || {
        let kills = leaders::kill_until(&mut cluster, every, &stop_killing, |kills| kills % PARTITIONS);
        kills.map(|kills| (cluster, kills))
    });
    let sending = async {
        let refused = send(&client, &options).await;
        stop.store(true, Ordering::Relaxed);
        refused
    };
    let restarting = database.restart_until(Duration::from_secs_f64(options.restart_every), &stop);
    let (refused, restarts) = tokio::join!(sending, restarting);
    let (mut cluster, kills) = killer.await??;
    let (refused, restarts) = (refused?, restarts?);
    if kills == 0 || restarts == 0 {
        return Err(
            "all messages were sent before the first faults: raise --messages, or lower --rate".into()
        );
    }
    let rows_during_faults = database.rows().await?;
    let status = wait_for_delivery(&mut cluster, &database, options.messages, refused).await?;
    let table = database.check(options.messages, SENDERS).await?;
    let is_valid = table.is_exact() && status["backlog"] == 0 && status["deadLetters"] == refused;
    Ok(json!({
        "verdict": if is_valid { "valid" } else { "invalid" },
        "acknowledged": options.messages,
        "table": table,
        "rows_during_faults": rows_during_faults,
        "refused": refused,
        "dead_letters": status["deadLetters"],
        "backlog": status["backlog"],
        "killed_leaders": kills,
        "postgres_restarts": restarts,
        "seconds": begun.elapsed().as_secs(),
    }))
}

fn binary_under_test(options: &Options) -> std::io::Result<PathBuf> {
    options.binary.clone().map_or_else(fleetline_binary, Ok)
}

fn start_nodes(options: &Options) -> Outcome<LocalCluster> {
    let layout =
        Layout::plain(options.fleet.upgrade_from.clone().map_or_else(|| binary_under_test(options), Ok)?);
    let cluster = LocalCluster::start_at(&ClusterOptions { nodes: NODES, partitions: PARTITIONS }, layout)?;
    cluster.write_endpoints()?;
    Ok(cluster)
}

fn start_cluster(options: &Options, database: &Database) -> Outcome<LocalCluster> {
    let mut cluster = start_nodes(options)?;
    let endpoint = json!({ "kind": "postgres", "url": database.url(), "table": database::TABLE, "startTime": START_TIME });
    command(&mut cluster, &["endpoint", "set", ENDPOINT, &endpoint.to_string()])?;
    let select = "$body.sender AS sender, $body.n AS n";
    command(&mut cluster, &["route", "set", "all", "--endpoint", ENDPOINT, "--select", select])?;
    Ok(cluster)
}

/// Runs a command that calls the REST API, and returns its output.
fn command(cluster: &mut LocalCluster, arguments: &[&str]) -> Outcome<String> {
    let https = cluster.node(0).addresses().https.to_string();
    Ok(cluster.fleetline(&[arguments, &["--https", &https]].concat())?)
}

/// The sender and the body of each message in a chunk. A negative number violates the table's constraint.
fn chunk(index: u64, messages: u64) -> Vec<(String, String)> {
    let message = |sender: u64, n: i64| (format!("s{sender}"), format!(r#"{{"sender":{sender},"n":{n}}}"#));
    let numbers = index * CHUNK..messages.min((index + 1) * CHUNK);
    let mut chunk: Vec<_> =
        numbers.map(|number| message(number % SENDERS, (number / SENDERS) as i64)).collect();
    if index.is_multiple_of(CHUNKS_PER_REFUSAL) {
        chunk.insert(chunk.len() / 2, message(index / CHUNKS_PER_REFUSAL % SENDERS, -1));
    }
    chunk
}

/// Sends all messages through an idempotent producer. Returns the number of additional messages that the table must refuse.
async fn send(client: &Client, options: &Options) -> Outcome<u64> {
    let producer = &client
        .producer(ProducerOptions { delivery_timeout: STALL_TIMEOUT, ..ProducerOptions::default() })?;
    let (chunks, begun) = (options.messages.div_ceil(CHUNK), tokio::time::Instant::now());
    // `then` queues one chunk after the other, which keeps each sender's order.
    let queued = futures::stream::iter(0..chunks).then(|index| async move {
        sleep_until(begun + Duration::from_secs_f64((index * CHUNK) as f64 / options.rate)).await;
        if index.is_multiple_of(chunks.div_ceil(20)) {
            eprintln!("{} of {} messages are sent", index * CHUNK, options.messages);
        }
        let chunk = chunk(index, options.messages);
        producer.send_many(chunk.iter().map(|(sender, body)| Record::new(sender, body))).await
    });
    let acknowledged = queued.map(|receipts| async move {
        for receipt in receipts? {
            receipt.await?;
        }
        Outcome::Ok(())
    });
    acknowledged.buffered(CHUNKS_IN_FLIGHT).try_collect::<()>().await?;
    Ok(chunks.div_ceil(CHUNKS_PER_REFUSAL))
}

/// Waits until the table and the dead letters are complete and nothing waits, or until delivery has stalled. Returns the
/// endpoint's status.
async fn wait_for_delivery(
    cluster: &mut LocalCluster,
    database: &Database,
    messages: u64,
    refused: u64,
) -> Outcome<Value> {
    let mut progress = (u64::MAX, Instant::now());
    loop {
        let shown = block_in_place(|| command(cluster, &["endpoint", "show", ENDPOINT, "--json"]))?;
        let status: Value = serde_json::from_str(&shown)?;
        let backlog = status["backlog"].as_u64().unwrap_or(u64::MAX);
        if backlog > 0 && backlog < progress.0 {
            progress = (backlog, Instant::now());
        }
        // A partition whose new leader hasn't started to deliver may report no backlog yet.
        let is_done = backlog == 0
            && status["deadLetters"].as_u64() >= Some(refused)
            && database.rows().await? >= i64::try_from(messages)?;
        if is_done || progress.1.elapsed() > STALL_TIMEOUT {
            return Ok(status);
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each sender counts up from 0 across chunks, and the refused messages come on top of that.
    #[test]
    fn senders_number_their_messages() {
        let messages = 2 * CHUNK + 7;
        let (mut next, mut refused) = ([0u64; SENDERS as usize], 0);
        for (sender, body) in (0..3).flat_map(|index| chunk(index, messages)) {
            let body: Value = serde_json::from_str(&body).unwrap();
            assert_eq!(sender, format!("s{}", body["sender"]));
            if body["n"] == -1 {
                refused += 1;
            } else {
                let expected = &mut next[body["sender"].as_u64().unwrap() as usize];
                assert_eq!(body["n"], *expected);
                *expected += 1;
            }
        }
        assert_eq!((next.iter().sum::<u64>(), refused), (messages, 1));
    }
}
