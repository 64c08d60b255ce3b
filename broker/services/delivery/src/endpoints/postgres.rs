//! The endpoint kind `postgres`: rows in a table of PostgreSQL or TimescaleDB, exactly once.
//!
//! The table `fleetline_positions` has a row for each endpoint and source partition, with the first output that isn't
//! stored yet. One transaction locks that row, inserts the outputs from that position on, and advances the row. So a batch
//! can be repeated after a lost answer, and by an old and a new leader at the same time.
//!
//! A sender whose messages wait apart from the others has a row of its own, `<endpoint>/<hash of the sender>`. Before that, the
//! leader stores its term in the row `<endpoint>/leader`, so that no earlier leader inserts those messages too.
//!
//! Invariants:
//! 1. Message data reaches the server only as a parameter or as the data of `COPY`. Names in statements are quoted.
//! 2. A connection returns to the pool only outside a transaction. A cancelled delivery closes its connection.
//! 3. Statements that don't need each other's results are sent together. The first error counts, because it causes the others.

mod columns;
mod connection;
mod copy;
mod defaults;
mod rows;
#[cfg(test)]
mod tests;
pub(super) mod times;
pub(super) mod upsert;

use std::time::Duration;

use async_trait::async_trait;
use fleetline_hub::grid::guid_of;
use fleetline_outbound::{Lease, Pool};
use fleetline_routes::setting::{OnConflict, Postgres};
use fleetline_routes::{Output, Position};
use fleetline_types::{PartitionId, Term};
use fleetline_values::time::parse_time_saturating;
use futures::future::{OptionFuture, join, join3, try_join};
use tokio_postgres::Client;
use tokio_postgres::error::{DbError, SqlState};
use tokio_postgres::types::{ToSql, Type};

use self::columns::Columns;
use self::connection::{Connection, Connector};
use self::copy::Copyable;
use self::defaults::Defaults;
use self::times::Times;
use self::upsert::Upsert;
use crate::destination::{Batch, Context, Destination, Failure, Limits};
use crate::parked::sender_of;

/// A row waits for a missing partition only if its date is within 35 days of its arrival.
const PARTITION_DISTANCE_MAX_MS: u64 = 35 * 86_400_000;
const CONNECTIONS_MAX: usize = 4;
const LINGER: Duration = Duration::from_millis(200);
/// The shortest time after which a transaction that holds up other senders is cancelled.
const CALL_TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// How long a connection from the pool may take to answer [`BEGIN`], before a new connection replaces it.
const REUSE_TIMEOUT: Duration = Duration::from_secs(3);
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(90);
/// The time limit of a whole delivery. It is longer than the server's limits in [`BEGIN`], whose errors say more.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// Starts a transaction. The server ends the transaction of a frozen node, which would otherwise keep the position locked.
/// Until then, the lock timeout makes the endpoint's health show the wait.
/// A commit must be on disk before the checkpoint passes its rows, whatever the server's default is.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED; \
    SET LOCAL lock_timeout = '15s'; \
    SET LOCAL idle_in_transaction_session_timeout = '60s'; \
    SELECT set_config('synchronous_commit', 'local', true) WHERE current_setting('synchronous_commit') = 'off'";

const POSITIONS_TABLE: &str = "fleetline_positions";
/// Ends the name of the row whose `next_offset` is a term.
const LEADER_SUFFIX: &str = "/leader";
const POSITION_KEY: &str = "cluster_id, era, endpoint, generation, source_partition";
const POSITIONS_COLUMNS: &str = "cluster_id text, era bigint, endpoint text, generation bigint, \
    source_partition bigint, next_offset bigint NOT NULL, next_index bigint NOT NULL, \
    PRIMARY KEY (cluster_id, era, endpoint, generation, source_partition)";
/// The table for messages without `select`.
const MESSAGES_COLUMNS: &str =
    "time timestamptz NOT NULL, sender text NOT NULL, properties jsonb NOT NULL, body jsonb";
/// The advisory lock under which tables are created. `IF NOT EXISTS` fails if two sessions create a table at the same time.
const CREATION_LOCK: i64 = i64::from_be_bytes(*b"fleetlin");

type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

/// The work of a transaction.
#[derive(Clone, Copy)]
enum Job {
    Store,
    Rehearse,
    /// Releases the output at this position. Its batch has no outputs.
    Release(Position),
}

/// The results of the statements at the start of a transaction.
struct Start {
    /// The locked position of the batch, if it has one.
    stored: Position,
    columns: Columns,
    copyable: Copyable,
}

/// A table and the connections to its server.
pub(super) struct PostgresTable {
    context: Context,
    connector: Connector,
    /// The quoted name of the table.
    table: String,
    /// The quoted name of `fleetline_positions`, which is in the table's schema.
    positions: String,
    on_conflict: &'static str,
    upsert: Option<Upsert>,
    times: Times,
    pool: Pool<Connection>,
}

impl PostgresTable {
    pub(super) fn new(context: Context, setting: &Postgres) -> Result<PostgresTable, String> {
        let (schema, table) = match setting.table.split_once('.') {
            Some((schema, table)) => (quote(schema) + ".", table),
            None => (String::new(), setting.table.as_str()),
        };
        Ok(PostgresTable {
            connector: Connector::new(setting, context.address_rule())?,
            context,
            table: format!("{schema}{}", quote(table)),
            positions: format!("{schema}{POSITIONS_TABLE}"),
            on_conflict: match setting.on_conflict {
                OnConflict::Fail => "",
                OnConflict::Ignore => " ON CONFLICT DO NOTHING",
            },
            upsert: Upsert::of(setting),
            times: Times::of(setting)?,
            pool: Pool::default(),
        })
    }

    async fn run(&self, job: Job, batch: Batch<'_>) -> Result<(), Failure> {
        let outcome = tokio::time::timeout(DELIVERY_TIMEOUT, self.run_connected(job, batch)).await;
        outcome.map_err(|_| unanswered(DELIVERY_TIMEOUT))?
    }

    /// A connection that has failed is closed, so the next attempt looks for missing tables again.
    async fn run_connected(&self, job: Job, batch: Batch<'_>) -> Result<(), Failure> {
        if let Some(connection) = self.pool.take(&(), |connection| !connection.client.is_closed())
            && let Ok(start) = self.begin(&connection.client, job, batch, REUSE_TIMEOUT).await
        {
            return self.complete(connection, job, batch, start?).await;
        }
        let connection = self.pool.lease((), self.connector.connect().await?);
        let client = &connection.client;
        create_if_missing(client, &self.positions, POSITIONS_COLUMNS).await.map_err(failed)?;
        if self.upsert.is_none() && batch.outputs.iter().any(|output| output.selected.is_none()) {
            create_if_missing(client, &self.table, MESSAGES_COLUMNS).await.map_err(failed)?;
        }
        let start = self.begin(client, job, batch, DELIVERY_TIMEOUT).await??;
        self.complete(connection, job, batch, start).await
    }

    /// Begins the transaction, locks the batch's position and reads the catalog, in one round trip. The outer error means that
    /// the server hasn't begun the transaction within `limit`.
    async fn begin(
        &self,
        client: &Client,
        job: Job,
        batch: Batch<'_>,
        limit: Duration,
    ) -> Result<Result<Start, Failure>, Failure> {
        // The server continues a statement after its call was cancelled, and would keep the position locked.
        let timeout_ms = batch.call_timeout.unwrap_or(STATEMENT_TIMEOUT).min(STATEMENT_TIMEOUT).as_millis();
        let statement = format!("{BEGIN}; SET LOCAL statement_timeout = {timeout_ms}");
        let begun = async {
            let outcome = tokio::time::timeout(limit, client.batch_execute(&statement)).await;
            outcome.map_err(|_| unanswered(limit))?.map_err(failed)
        };
        let started = async { Ok(self.start(client, job, batch).await) };
        try_join(begun, started).await.map(|((), start)| start)
    }

    async fn start(&self, client: &Client, job: Job, batch: Batch<'_>) -> Result<Start, Failure> {
        let name = self.position_name(batch).filter(|_| matches!(job, Job::Store));
        let has_select = batch.outputs.iter().any(|output| output.selected.is_some());
        let is_plain = self.upsert.is_none() && self.on_conflict.is_empty();
        let may_copy = has_select && is_plain && batch.outputs.len() >= copy::ROWS_MIN;
        let mut columns = Columns::new(self.times.clone());
        let lock = name.as_deref().map(|name| self.lock(client, (name, batch.partition), 0));
        let read = if has_select { Some(columns.read(client, &self.table)) } else { None };
        let copyable = may_copy.then(|| Copyable::read(client, &self.table));
        let (stored, read, copyable) =
            join3(OptionFuture::from(lock), OptionFuture::from(read), OptionFuture::from(copyable)).await;
        let stored = stored.transpose()?.unwrap_or_default();
        read.transpose().map_err(failed)?;
        Ok(Start { stored, columns, copyable: copyable.transpose().map_err(failed)?.unwrap_or_default() })
    }

    /// Ends the transaction, and returns its connection to the pool unless it has failed.
    async fn complete(
        &self,
        connection: Lease<'_, Connection>,
        job: Job,
        batch: Batch<'_>,
        start: Start,
    ) -> Result<(), Failure> {
        let outcome = self.transact(&connection.client, job, batch, &start).await;
        let is_reusable = match &outcome {
            Ok(()) => true,
            Err(Failure::Refused { .. }) => connection.client.batch_execute("ROLLBACK").await.is_ok(),
            Err(_) => false,
        };
        if is_reusable {
            connection.release();
        }
        outcome
    }

    async fn transact(
        &self,
        client: &Client,
        job: Job,
        batch: Batch<'_>,
        start: &Start,
    ) -> Result<(), Failure> {
        let mut outdated = 0;
        let end = match job {
            Job::Store => {
                let first = batch.outputs.partition_point(|output| start.stored.covers(output));
                let advance = self.advance(client, batch, start.stored);
                let (advanced, inserted) =
                    join(advance, self.insert_from(client, batch.outputs, first, start)).await;
                advanced?;
                outdated = inserted?;
                "COMMIT"
            }
            Job::Rehearse => {
                self.insert_from(client, batch.outputs, 0, start).await?;
                "SET CONSTRAINTS ALL IMMEDIATE; ROLLBACK"
            }
            Job::Release(output) => {
                self.fence(client, batch, output).await?;
                "COMMIT"
            }
        };
        // Deferred constraints are checked here.
        client.batch_execute(end).await.map_err(|error| refused_or_failed(error, batch.outputs))?;
        if self.upsert.is_some() {
            metrics::counter!("fleetline_routing_outdated_total", "endpoint" => self.context.name.to_string()).increment(outdated);
        }
        Ok(())
    }

    /// Returns how many of the outputs have changed no row.
    async fn insert_from(
        &self,
        client: &Client,
        outputs: &[Output],
        first: usize,
        start: &Start,
    ) -> Result<u64, Failure> {
        let Start { columns, copyable, .. } = start;
        let mut unchanged = outputs[first..].len() as u64;
        if let Some(rows) = copyable.rows(&outputs[first..], columns) {
            let stored =
                rows.store(client, &self.table).await.map_err(|error| refused_or_failed(error, outputs))?;
            return Ok(unchanged.saturating_sub(stored));
        }
        let rows = rows::make(&outputs[first..], columns, self.upsert.as_ref())
            .map_err(|(index, reason)| Failure::refused_at(first + index, reason))?;
        // An upsert must know which fields a row has, so it needs a statement for each set of fields.
        let defaults = if self.upsert.is_none() && rows::differ(&rows) {
            Defaults::read(client, &self.table).await.map_err(failed)?
        } else {
            Defaults::default()
        };
        let groups = rows::group(rows, &defaults);
        if self.upsert.is_some() && !groups.is_empty() {
            self.lock_for_upsert(client, groups.len()).await.map_err(failed)?;
        }
        for rows in groups {
            let statement = match &self.upsert {
                Some(upsert) => rows.upsert_statement(&self.table, upsert, columns),
                None => rows.insert_statement(&self.table, &defaults) + self.on_conflict,
            };
            let json = rows.into_json();
            let parameters: [Parameter<'_>; 1] = [(&json, Type::TEXT)];
            let changed = client
                .execute_typed(&statement, &parameters)
                .await
                .map_err(|error| refused_or_failed(error, outputs))?;
            unchanged = unchanged.saturating_sub(changed);
        }
        Ok(unchanged)
    }

    /// Prevents deadlocks between partitions that feed the same keys. A single statement locks its keys in order, but several
    /// statements don't, so their transaction runs alone.
    async fn lock_for_upsert(
        &self,
        client: &Client,
        statements: usize,
    ) -> Result<u64, tokio_postgres::Error> {
        let function = if statements > 1 { "pg_advisory_xact_lock" } else { "pg_advisory_xact_lock_shared" };
        let lock = format!("SELECT {function}({CREATION_LOCK} + $1::regclass::oid::bigint)");
        let parameters: [Parameter<'_>; 1] = [(&self.table, Type::TEXT)];
        client.execute_typed(&lock, &parameters).await
    }

    /// The column `endpoint` of the position that applies to a batch.
    fn position_name(&self, batch: Batch<'_>) -> Option<String> {
        let endpoint = &*self.context.name;
        if batch.is_held {
            let sender = sender_of(batch.outputs.first()?);
            return Some(format!("{endpoint}/{}", guid_of(&[&*sender])));
        }
        (!batch.is_resend).then(|| endpoint.to_owned())
    }

    /// Runs a statement whose parameters are the key of a position, followed by `numbers`.
    async fn query_position(
        &self,
        client: &Client,
        statement: &str,
        (name, partition): (&str, PartitionId),
        numbers: &[i64],
    ) -> Result<Option<Position>, Failure> {
        let cluster: &str = &self.context.cluster_id;
        let era = i64::from(self.context.era);
        let generation = self.context.generation.cast_signed();
        let partition = i64::from(partition.0);
        let key: [Parameter<'_>; 5] = [
            (&cluster, Type::TEXT),
            (&era, Type::INT8),
            (&name, Type::TEXT),
            (&generation, Type::INT8),
            (&partition, Type::INT8),
        ];
        let mut parameters = key.to_vec();
        for number in numbers {
            let parameter: Parameter<'_> = (number, Type::INT8);
            parameters.push(parameter);
        }
        let statement = format!("{statement} RETURNING next_offset, next_index");
        let rows = client.query_typed(&statement, &parameters).await.map_err(failed)?;
        let Some(row) = rows.first() else { return Ok(None) };
        Ok(Some(from_columns(row.try_get(0).map_err(failed)?, row.try_get(1).map_err(failed)?)))
    }

    /// Locks a position, raises its offset to at least `offset`, and returns it. A missing row is created.
    async fn lock(
        &self,
        client: &Client,
        key: (&str, PartitionId),
        offset: i64,
    ) -> Result<Position, Failure> {
        let upsert = format!(
            "INSERT INTO {} AS stored ({POSITION_KEY}, next_offset, next_index) VALUES ($1, $2, $3, $4, $5, $6, 0) \
             ON CONFLICT ({POSITION_KEY}) DO UPDATE SET next_offset = GREATEST(stored.next_offset, $6)",
            self.positions
        );
        let stored = self.query_position(client, &upsert, key, &[offset]).await?;
        stored.ok_or_else(|| Failure::endpoint(format!("PostgreSQL didn't write a row of {POSITIONS_TABLE}")))
    }

    /// Moves the locked position of a batch from `stored` past the batch.
    async fn advance(&self, client: &Client, batch: Batch<'_>, stored: Position) -> Result<(), Failure> {
        let Some(name) = self.position_name(batch) else { return Ok(()) };
        let key = (name.as_str(), batch.partition);
        let end = batch.outputs.last().map_or(stored, |last| stored.advanced_to(Position::after(last)));
        if end != stored {
            let (offset, index) = to_columns(end);
            let update = format!(
                "UPDATE {positions} SET next_offset = $6, next_index = $7 WHERE ({POSITION_KEY}) = ($1, $2, $3, $4, $5) \
                 AND NOT EXISTS (SELECT 1 FROM {positions} AS leader \
                 WHERE ({POSITION_KEY}) = ($1, $2, $3 || '{LEADER_SUFFIX}', $4, $5) AND leader.next_offset > $8)",
                positions = self.positions
            );
            let numbers = [offset, index, batch.term.0.cast_signed()];
            let moved = self.query_position(client, &update, key, &numbers).await?;
            moved.ok_or_else(|| Failure::endpoint("the partition has a later leader"))?;
        }
        Ok(())
    }

    /// Stores the leader's term, unless the output is stored. The lock waits for a commit whose answer was lost.
    async fn fence(&self, client: &Client, batch: Batch<'_>, output: Position) -> Result<(), Failure> {
        let endpoint = &*self.context.name;
        if self.lock(client, (endpoint, batch.partition), 0).await?.is_past(output) {
            return Err(Failure::endpoint("the message is stored already"));
        }
        let leader = format!("{endpoint}{LEADER_SUFFIX}");
        self.lock(client, (leader.as_str(), batch.partition), batch.term.0.cast_signed()).await.map(drop)
    }
}

#[async_trait]
impl Destination for PostgresTable {
    fn limits(&self) -> Limits {
        Limits {
            in_flight: CONNECTIONS_MAX,
            linger: LINGER,
            stores_positions: true,
            call_timeout: Some(CALL_TIMEOUT_MIN),
            ..Limits::default()
        }
    }

    async fn deliver(&self, batch: Batch<'_>) -> Result<(), Failure> {
        self.run(Job::Store, batch).await
    }

    async fn rehearse(&self, batch: Batch<'_>) -> Result<(), Failure> {
        self.run(Job::Rehearse, batch).await
    }

    async fn release(&self, partition: PartitionId, term: Term, output: Position) -> Result<(), Failure> {
        self.run(Job::Release(output), Batch { term, ..Batch::new(partition, &[]) }).await
    }
}

/// Quotes an SQL identifier.
fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// The values of `next_offset` and `next_index`. The upper half of `next_index` is the fingerprint.
fn to_columns(position: Position) -> (i64, i64) {
    (position.offset.cast_signed(), (i64::from(position.fingerprint) << 32) | i64::from(position.index))
}

fn from_columns(offset: i64, index: i64) -> Position {
    Position { offset: offset.cast_unsigned(), fingerprint: (index >> 32) as u32, index: index as u32 }
}

/// Looks before it creates, because `IF NOT EXISTS` needs the privilege to create even if the table exists.
async fn create_if_missing(client: &Client, table: &str, columns: &str) -> Result<(), tokio_postgres::Error> {
    let parameters: [Parameter<'_>; 1] = [(&table, Type::TEXT)];
    let row = client.query_typed_one("SELECT to_regclass($1) IS NULL", &parameters).await?;
    let is_missing: bool = row.try_get(0)?;
    if is_missing {
        let create = format!(
            "SELECT pg_advisory_xact_lock({CREATION_LOCK}); CREATE TABLE IF NOT EXISTS {table} ({columns})"
        );
        client.batch_execute(&create).await?;
    }
    Ok(())
}

/// Whether a row causes this error: a data exception (class 22), a violated constraint (23), or a value that exceeds a
/// limit of the server (54), such as deeply nested JSON. Triggers refuse a row with `RAISE EXCEPTION` (P0001).
fn is_caused_by_row(state: &SqlState) -> bool {
    ["22", "23", "54", "P0001"].into_iter().any(|class| state.code().starts_with(class))
}

/// Whether a missing partition may still be created. `detail` is the server's description of the key. No later partition would take
/// a row without a key, or with a date far from its arrival, as an unset clock gives it.
fn may_get_partition(detail: &str, outputs: &[Output]) -> bool {
    let key = detail.split_once("= (").map_or("", |(_, key)| key);
    let date =
        key.get(..10).filter(|date| date.contains('-')).and_then(|date| parse_time_saturating(date).ok());
    let is_near = |date_ms: u64| {
        outputs.iter().any(|output| output.message.enqueued.0.abs_diff(date_ms) <= PARTITION_DISTANCE_MAX_MS)
    };
    !key.starts_with("null)") && date.is_none_or(is_near)
}

fn refused_or_failed(error: tokio_postgres::Error, outputs: &[Output]) -> Failure {
    // A missing partition has the code of a violated check, and its message can be translated.
    let waits = |error: &DbError| {
        error.routine() == Some("ExecFindPartition")
            && may_get_partition(error.detail().unwrap_or_default(), outputs)
    };
    match error.as_db_error() {
        Some(refusal) if is_caused_by_row(refusal.code()) && !waits(refusal) => {
            Failure::refused(describe(&error))
        }
        _ => failed(error),
    }
}

fn unanswered(limit: Duration) -> Failure {
    Failure::TimedOut(format!("PostgreSQL didn't answer within {} s", limit.as_secs()))
}

fn failed(error: tokio_postgres::Error) -> Failure {
    failure_of(error.code(), describe(&error))
}

/// The failure for an error that no row has caused.
fn failure_of(state: Option<&SqlState>, reason: String) -> Failure {
    let is_one_of = |states: &[SqlState]| state.is_some_and(|state| states.contains(state));
    if is_one_of(&[SqlState::TOO_MANY_CONNECTIONS, SqlState::OUT_OF_MEMORY]) {
        Failure::throttled(reason, None)
    } else if is_one_of(&[SqlState::QUERY_CANCELED, SqlState::LOCK_NOT_AVAILABLE]) {
        Failure::TimedOut(reason)
    } else {
        Failure::endpoint(reason)
    }
}

/// The error's own text names only its kind, so the cause is added.
fn describe(error: &tokio_postgres::Error) -> String {
    match (error.as_db_error(), std::error::Error::source(error)) {
        (Some(error), _) => format!("PostgreSQL: {} (SQLSTATE {})", error.message(), error.code().code()),
        (None, Some(cause)) => format!("PostgreSQL: {error}: {cause}"),
        (None, None) => format!("PostgreSQL: {error}"),
    }
}
