//! The PostgreSQL server of the routes campaign: its restarts, and the check of its table.

use std::fs::File;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fleetline_local_cluster::LocalPostgres;
use serde::Serialize;
use tokio::task::block_in_place;
use tokio::time::sleep;

use super::Outcome;

pub const TABLE: &str = "messages";
/// `id` records the order of the inserts.
pub const SCHEMA: &str =
    "CREATE TABLE messages (id bigserial, sender bigint NOT NULL, n bigint NOT NULL CHECK (n >= 0))";
/// `$1` is the number of messages, and `$2` that of the senders.
const CHECK: &str = "
    SELECT count(*),
           count(DISTINCT n * $2::bigint + sender) FILTER (WHERE n * $2::bigint + sender < $1::bigint),
           count(*) FILTER (WHERE n * $2::bigint + sender >= $1::bigint),
           count(*) FILTER (WHERE n < previous)
    FROM (SELECT sender, n, lag(n) OVER (PARTITION BY sender ORDER BY id) AS previous FROM messages) AS ordered";
/// How long the server stays down.
const DOWNTIME: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How the table differs from the acknowledged messages.
#[derive(Serialize)]
pub struct Table {
    rows: i64,
    missing: i64,
    duplicated: i64,
    never_sent: i64,
    out_of_order: i64,
}

impl Table {
    pub fn is_exact(&self) -> bool {
        [self.missing, self.duplicated, self.never_sent, self.out_of_order] == [0; 4]
    }
}

pub struct Database {
    /// Declared before `folder`, so that the server is stopped before its files are removed.
    postgres: Arc<LocalPostgres>,
    process: Option<Child>,
    folder: tempfile::TempDir,
}

impl Database {
    /// Starts a server with this schema.
    pub async fn start(schema: &str) -> Outcome<Database> {
        let folder = tempfile::tempdir()?;
        let postgres = Arc::new(block_in_place(|| LocalPostgres::create(folder.path()))?);
        let mut database = Database { postgres, process: None, folder };
        database.run_server().await?;
        database.postgres.connect().await?.batch_execute(schema).await?;
        Ok(database)
    }

    pub fn postgres(&self) -> &LocalPostgres {
        &self.postgres
    }

    pub fn url(&self) -> String {
        self.postgres.url()
    }

    /// Starts the server's process, and waits until it accepts connections.
    async fn run_server(&mut self) -> Outcome<()> {
        let log = self.folder.path().join("postgres.log");
        let process = self
            .postgres
            .server()
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log)?)
            .spawn()?;
        let process = self.process.insert(process);
        while self.postgres.connect().await.is_err() {
            if let Some(status) = process.try_wait()? {
                return Err(
                    format!("PostgreSQL has ended ({status}): {}", std::fs::read_to_string(&log)?).into()
                );
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Restarts the server until `stop` is set, after a crash and after a shutdown in turn. Returns the number of restarts.
    pub async fn restart_until(&mut self, every: Duration, stop: &AtomicBool) -> Outcome<u32> {
        let mut restarts = 0u32;
        let mut due = Instant::now() + every / 2;
        while !stop.load(Ordering::Relaxed) {
            if Instant::now() < due {
                sleep(POLL_INTERVAL).await;
                continue;
            }
            let (postgres, process) = (self.postgres.clone(), self.process.take());
            let is_crash = restarts.is_multiple_of(2);
            // On another thread, so that the senders go on meanwhile.
            let stopped = tokio::task::spawn_blocking(move || {
                let stop = if is_crash { LocalPostgres::crash } else { LocalPostgres::stop };
                stop(&postgres)?;
                process.map(|mut process| process.wait()).transpose()
            });
            stopped.await??;
            sleep(DOWNTIME).await;
            self.run_server().await?;
            restarts += 1;
            due = Instant::now() + every;
        }
        Ok(restarts)
    }

    pub async fn rows(&self) -> Outcome<i64> {
        let client = self.postgres.connect().await?;
        Ok(client.query_one("SELECT count(*) FROM messages", &[]).await?.try_get(0)?)
    }

    /// Compares the table with the messages, which were numbered through all senders in turn.
    pub async fn check(&self, messages: u64, senders: u64) -> Outcome<Table> {
        let (messages, senders) = (i64::try_from(messages)?, i64::try_from(senders)?);
        let client = self.postgres.connect().await?;
        let row = client.query_one(CHECK, &[&messages, &senders]).await?;
        let (rows, distinct, never_sent): (i64, i64, i64) =
            (row.try_get(0)?, row.try_get(1)?, row.try_get(2)?);
        Ok(Table {
            rows,
            missing: messages - distinct,
            duplicated: rows - distinct - never_sent,
            never_sent,
            out_of_order: row.try_get(3)?,
        })
    }
}
