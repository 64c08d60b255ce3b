//! The destinations of the backlog cases: how each is started, routed to, counted, and written to without the hub.
//!
//! The direct client prepares its batches before the clock starts, so it shows what the destination itself can take.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use fleetline_client::Client;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt};
use serde_json::{Value, json};

use super::hub::everything_to;
use super::receiver::Receiver;
use crate::process::{Servers, free_ports};
use crate::{Outcome, fleetline, install, postgres};

/// The devices that have sent the backlog.
pub const DEVICES: usize = 100;
/// The rows, points or events in a batch, and the connections to PostgreSQL: the limits of the hub's endpoints.
const BATCH: u64 = 5000;
const POSTGRES_CONNECTIONS: usize = 4;
const SELECT: &str =
    "$body.device AS device, $body.n AS n, $body.temperature AS temperature, $body.note AS note";
const TABLE: &str = "CREATE TABLE readings (device text, n bigint, temperature float8, note text)";
const INSERT: &str = "INSERT INTO readings (device, n, temperature, note) SELECT device, n, temperature, note \
                      FROM json_populate_recordset(NULL::readings, $1::text::json)";
/// The file with the node's options, in the directory of [`Destination::Files`].
const NODE_CONFIG: &str = "node.toml";
/// Makes a message 100 bytes long.
const NOTE: &str = "the sensor is working as expected this month";

#[derive(Clone, Copy)]
pub enum Kind {
    Postgres,
    Influxdb,
    Webhook,
    Files,
}

/// A running destination.
pub enum Destination {
    Postgres(postgres::Server),
    Influxdb {
        url: String,
        _server: Servers,
    },
    Webhook(Receiver),
    /// It has no process, only its directory.
    Files(Servers),
}

/// The body of the message with this number.
pub fn reading(number: u64) -> String {
    let (device, tenths) = (number % DEVICES as u64, number % 10);
    format!(r#"{{"device":"d{device:02}","n":{number},"temperature":21.{tenths},"note":"{NOTE}"}}"#)
}

/// The same message in InfluxDB's line protocol.
fn point(number: u64) -> String {
    let (device, tenths) = (number % DEVICES as u64, number % 10);
    let time = 1_700_000_000_000_000_000 + number;
    format!("direct,device=d{device:02} n={number},temperature=21.{tenths},note=\"{NOTE}\" {time}")
}

/// The first `messages` messages in batches, with `separator` between the messages of a batch.
fn batches(messages: u64, message: fn(u64) -> String, separator: &str) -> Vec<String> {
    let batch =
        |first: u64| (first..messages.min(first + BATCH)).map(message).collect::<Vec<_>>().join(separator);
    (0..messages).step_by(BATCH as usize).map(batch).collect()
}

impl Destination {
    pub async fn start(kind: Kind) -> Outcome<Destination> {
        Ok(match kind {
            Kind::Postgres => {
                let server = postgres::Server::start().await?;
                server.database.connect().await?.batch_execute(TABLE).await?;
                Destination::Postgres(server)
            }
            Kind::Influxdb => start_influxdb().await?,
            Kind::Webhook => Destination::Webhook(Receiver::parsing().await?),
            Kind::Files => {
                let folder = Servers::new()?;
                std::fs::write(
                    folder.root().join(NODE_CONFIG),
                    format!("files_folder = {}\n", json!(folder.root())),
                )?;
                Destination::Files(folder)
            }
        })
    }

    /// The arguments that `fleetline serve` needs for this destination.
    pub fn node_options(&self) -> Vec<String> {
        match self {
            Destination::Files(folder) => {
                vec!["--config".to_owned(), folder.root().join(NODE_CONFIG).display().to_string()]
            }
            _ => Vec::new(),
        }
    }

    pub fn routing(&self) -> Value {
        let (endpoint, select) = match self {
            Destination::Postgres(server) => {
                (json!({ "kind": "postgres", "url": server.database.url(), "table": "readings" }), SELECT)
            }
            Destination::Influxdb { url, .. } => {
                let url = format!("{url}/write?db=bench");
                (
                    json!({ "kind": "influxdb", "url": url, "measurement": "routed", "tags": ["device"] }),
                    SELECT,
                )
            }
            Destination::Webhook(receiver) => {
                (json!({ "kind": "webhook", "url": receiver.url, "maxEventsPerBatch": BATCH }), "")
            }
            Destination::Files(_) => (
                json!({ "kind": "files", "folder": "out", "encoding": "json", "batchFrequencyInSeconds": 1 }),
                "",
            ),
        };
        everything_to(endpoint, select)
    }

    /// The number of messages that the hub has delivered.
    pub async fn count(&self) -> Outcome<u64> {
        match self {
            Destination::Postgres(server) => {
                let client = server.database.connect().await?;
                let row = client.query_one("SELECT count(*) FROM readings", &[]).await?;
                Ok(u64::try_from(row.try_get::<_, i64>(0)?)?)
            }
            Destination::Influxdb { url, .. } => {
                let answer = influx_query(url, "SELECT+count(n)+FROM+routed").await?;
                Ok(answer["results"][0]["series"][0]["values"][0][1].as_u64().unwrap_or_default())
            }
            Destination::Webhook(receiver) => Ok(receiver.received.events.load(Ordering::Relaxed)),
            Destination::Files(folder) => count_lines(&folder.root().join("out")),
        }
    }

    /// Messages per second without routing. For files, that is the rate at which the client crate reads the backlog.
    pub async fn direct_rate(&self, hub: &Client, messages: u64) -> Outcome<f64> {
        let (done, seconds) = match self {
            Destination::Postgres(server) => (messages, insert_all(server, messages).await?),
            Destination::Influxdb { url, .. } => {
                let bodies = batches(messages, point, "\n").into_iter().map(Bytes::from).collect();
                (messages, post_all(&format!("{url}/write?db=bench"), bodies).await?)
            }
            Destination::Webhook(receiver) => {
                let (body, events) = receiver.received.first.get().ok_or("the web hook got no request")?;
                let requests = messages.div_ceil(*events);
                (requests * events, post_all(&receiver.url, vec![body.clone(); requests as usize]).await?)
            }
            Destination::Files(_) => {
                let begun = Instant::now();
                (fleetline::read_all(hub).await?, begun.elapsed().as_secs_f64())
            }
        };
        Ok(done as f64 / seconds)
    }
}

/// Returns the seconds that it took.
async fn insert_all(server: &postgres::Server, messages: u64) -> Outcome<f64> {
    server.database.connect().await?.batch_execute("TRUNCATE readings; CHECKPOINT").await?;
    let arrays: Vec<String> =
        batches(messages, reading, ",").iter().map(|rows| format!("[{rows}]")).collect();
    let (arrays, begun) = (&arrays, Instant::now());
    let connections = (0..POSTGRES_CONNECTIONS).map(|first| async move {
        let client = server.database.connect().await?;
        let insert = client.prepare(INSERT).await?;
        for array in arrays.iter().skip(first).step_by(POSTGRES_CONNECTIONS) {
            client.execute(&insert, &[array]).await?;
        }
        Outcome::Ok(())
    });
    try_join_all(connections).await?;
    Ok(begun.elapsed().as_secs_f64())
}

fn http_client() -> Outcome<reqwest::Client> {
    Ok(reqwest::Client::builder().no_proxy().build()?)
}

/// Posts the bodies with one request in flight for each partition of the hub. Returns the seconds that it took.
async fn post_all(url: &str, bodies: Vec<Bytes>) -> Outcome<f64> {
    let (client, begun) = (&http_client()?, Instant::now());
    let post =
        |body: Bytes| async move { client.post(url).body(body).send().await?.error_for_status().map(drop) };
    let posts = futures::stream::iter(bodies).map(post);
    posts.buffer_unordered(fleetline::partitions() as usize).try_collect::<()>().await?;
    Ok(begun.elapsed().as_secs_f64())
}

async fn start_influxdb() -> Outcome<Destination> {
    let program = install::debian("influxdb", "/usr/bin/influxd")?;
    let (mut server, ports) = (Servers::new()?, free_ports(2)?);
    let (address, root) = (SocketAddr::from(([127, 0, 0, 1], ports[0])), server.root().display().to_string());
    let file = format!("{root}/influxdb.conf");
    // Debian's build and InfluxData's build have different names for the option that turns off usage reports.
    let configuration = format!(
        "reporting-enabled = false\nreporting-disabled = true\nbind-address = \"127.0.0.1:{}\"\n\
         [meta]\ndir = \"{root}/meta\"\n[data]\ndir = \"{root}/data\"\nwal-dir = \"{root}/wal\"\n\
         [monitor]\nstore-enabled = false\n[http]\nbind-address = \"{address}\"\nlog-enabled = false\n",
        ports[1]
    );
    std::fs::write(&file, configuration)?;
    server.start(&program, ["run", "-config", &file])?;
    server.wait_listening(address).await?;
    let url = format!("http://{address}");
    influx_query(&url, "CREATE+DATABASE+bench").await?;
    Ok(Destination::Influxdb { url, _server: server })
}

/// `query` is URL-encoded.
async fn influx_query(url: &str, query: &str) -> Outcome<Value> {
    let response = http_client()?.post(format!("{url}/query?db=bench&q={query}")).send().await?;
    Ok(serde_json::from_slice(&response.error_for_status()?.bytes().await?)?)
}

/// The lines of all files below a directory.
fn count_lines(path: &Path) -> Outcome<u64> {
    if path.is_dir() {
        return path.read_dir()?.map(|entry| count_lines(&entry?.path())).sum();
    }
    Ok(std::fs::read(path)?.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).count() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The direct client sends each message once, and a typical message has the size that the benchmark states.
    #[test]
    fn batches_hold_each_message_once() {
        assert_eq!(reading(123_456).len(), 100);
        let rows: Vec<Vec<Value>> = batches(BATCH + 2, reading, ",")
            .iter()
            .map(|rows| serde_json::from_str(&format!("[{rows}]")).unwrap())
            .collect();
        assert_eq!(rows.iter().map(Vec::len).collect::<Vec<_>>(), [BATCH as usize, 2]);
        assert!(rows.iter().flatten().zip(0u64..).all(|(row, number)| row["n"] == number));
    }
}
