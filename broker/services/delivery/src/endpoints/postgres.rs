//! The endpoint kind `postgres`: rows in a table of PostgreSQL or TimescaleDB, exactly once.
//!
//! The table `fleetline_positions` has a row for each endpoint and source partition, with the first output that isn't
//! stored yet. One transaction locks that row, inserts the outputs from that position on, and advances the row. So a batch
//! can be repeated after a lost answer, and by an old and a new leader at the same time.
//!
//! Invariants:
//! 1. Message data reaches the server only as a parameter. Names in statements are quoted.
//! 2. A connection returns to the pool only outside a transaction. A cancelled delivery closes its connection.

mod columns;
mod connection;
mod rows;
#[cfg(test)]
mod tests;

use std::time::Duration;

use async_trait::async_trait;
use fleetline_routes::Position;
use fleetline_routes::setting::{OnConflict, Postgres};
use parking_lot::Mutex;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};

use self::columns::Columns;
use self::connection::{Connection, Connector};
use self::rows::{Rows, quote};
use crate::destination::{Batch, Context, Destination, Failure, Limits};

const CONNECTIONS_MAX: usize = 4;
const LINGER: Duration = Duration::from_millis(200);
/// The time limit of a whole delivery. It is longer than the server's limits in [`BEGIN`], whose errors say more.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// Starts a transaction. The server ends the transaction of a frozen node, which would otherwise keep the position locked.
/// Until then, the lock timeout makes the endpoint's health show the wait.
/// A commit must be on disk before the checkpoint passes its rows, whatever the server's default is.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED; \
    SET LOCAL statement_timeout = '90s'; \
    SET LOCAL lock_timeout = '15s'; \
    SET LOCAL idle_in_transaction_session_timeout = '60s'; \
    SELECT set_config('synchronous_commit', 'local', true) WHERE current_setting('synchronous_commit') = 'off'";

const POSITIONS_TABLE: &str = "fleetline_positions";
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

/// A table and the connections to its server.
pub(super) struct PostgresTable {
    context: Context,
    connector: Connector,
    /// The quoted name of the table.
    table: String,
    /// The quoted name of `fleetline_positions`, which is in the table's schema.
    positions: String,
    on_conflict: &'static str,
    /// [`Limits::in_flight`] limits their number.
    idle: Mutex<Vec<Connection>>,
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
            idle: Mutex::default(),
        })
    }

    /// Stores a batch. A connection that has failed is closed, so the next attempt looks for missing tables again.
    async fn store(&self, batch: Batch<'_>) -> Result<(), Failure> {
        let connection = self.connection(batch).await?;
        let outcome = self.transact(&connection.client, batch).await;
        let is_reusable = match &outcome {
            Ok(()) => true,
            Err(Failure::Refused { .. }) => connection.client.batch_execute("ROLLBACK").await.is_ok(),
            Err(_) => false,
        };
        if is_reusable {
            self.idle.lock().push(connection);
        }
        outcome
    }

    async fn connection(&self, batch: Batch<'_>) -> Result<Connection, Failure> {
        if let Some(connection) = self.idle_connection() {
            return Ok(connection);
        }
        let connection = self.connector.connect().await?;
        let client = &connection.client;
        create_if_missing(client, &self.positions, POSITIONS_COLUMNS).await.map_err(failed)?;
        if batch.outputs.iter().any(|output| output.selected.is_none()) {
            create_if_missing(client, &self.table, MESSAGES_COLUMNS).await.map_err(failed)?;
        }
        Ok(connection)
    }

    fn idle_connection(&self) -> Option<Connection> {
        let mut idle = self.idle.lock();
        idle.retain(|connection| !connection.client.is_closed());
        idle.pop()
    }

    async fn transact(&self, client: &Client, batch: Batch<'_>) -> Result<(), Failure> {
        client.batch_execute(BEGIN).await.map_err(failed)?;
        let stored = if batch.is_resend {
            Position::default()
        } else {
            self.advance(client, batch).await.map_err(failed)?
        };
        let first = batch.outputs.partition_point(|output| stored.covers(output));
        let columns = if batch.outputs[first..].iter().any(|output| output.selected.is_some()) {
            Columns::of(client, &self.table).await.map_err(failed)?
        } else {
            Columns::default()
        };
        let groups = rows::group(&batch.outputs[first..], &columns)
            .map_err(|(index, reason)| Failure::refused_at(first + index, reason))?;
        for rows in groups {
            self.insert(client, rows).await.map_err(refused_or_failed)?;
        }
        // Deferred constraints are checked here.
        client.batch_execute("COMMIT").await.map_err(refused_or_failed)
    }

    /// Locks the position of the batch's partition, moves it past the batch, and returns its earlier value.
    async fn advance(&self, client: &Client, batch: Batch<'_>) -> Result<Position, tokio_postgres::Error> {
        let cluster: &str = &self.context.cluster_id;
        let endpoint: &str = &self.context.name;
        let era = i64::from(self.context.era);
        let generation = self.context.generation.cast_signed();
        let partition = i64::from(batch.partition.0);
        let key: [Parameter<'_>; 5] = [
            (&cluster, Type::TEXT),
            (&era, Type::INT8),
            (&endpoint, Type::TEXT),
            (&generation, Type::INT8),
            (&partition, Type::INT8),
        ];
        let lock = format!(
            "INSERT INTO {} AS stored ({POSITION_KEY}, next_offset, next_index) VALUES ($1, $2, $3, $4, $5, 0, 0) \
             ON CONFLICT ({POSITION_KEY}) DO UPDATE SET next_offset = stored.next_offset \
             RETURNING next_offset, next_index",
            self.positions
        );
        let row = client.query_typed_one(&lock, &key).await?;
        let stored = from_columns(row.try_get(0)?, row.try_get(1)?);
        let end = batch.outputs.last().map_or(stored, |last| stored.advanced_to(Position::after(last)));
        if end != stored {
            let end = to_columns(end);
            let update = format!(
                "UPDATE {} SET next_offset = $6, next_index = $7 WHERE ({POSITION_KEY}) = ($1, $2, $3, $4, $5)",
                self.positions
            );
            let values: [Parameter<'_>; 2] = [(&end.0, Type::INT8), (&end.1, Type::INT8)];
            let parameters = [&key[..], &values[..]].concat();
            client.execute_typed(&update, &parameters).await?;
        }
        Ok(stored)
    }

    async fn insert(&self, client: &Client, rows: Rows) -> Result<u64, tokio_postgres::Error> {
        let statement = rows.statement(&self.table) + self.on_conflict;
        let json = rows.into_json();
        let parameters: [Parameter<'_>; 1] = [(&json, Type::TEXT)];
        client.execute_typed(&statement, &parameters).await
    }
}

#[async_trait]
impl Destination for PostgresTable {
    fn limits(&self) -> Limits {
        Limits { in_flight: CONNECTIONS_MAX, linger: LINGER, ..Limits::default() }
    }

    async fn deliver(&self, batch: Batch<'_>) -> Result<(), Failure> {
        tokio::time::timeout(DELIVERY_TIMEOUT, self.store(batch)).await.unwrap_or_else(|_| {
            let seconds = DELIVERY_TIMEOUT.as_secs();
            Err(Failure::endpoint(format!("PostgreSQL didn't answer within {seconds} s")))
        })
    }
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

fn refused_or_failed(error: tokio_postgres::Error) -> Failure {
    match error.as_db_error() {
        Some(refusal) if is_caused_by_row(refusal.code()) => Failure::refused(describe(&error)),
        _ => failed(error),
    }
}

fn failed(error: tokio_postgres::Error) -> Failure {
    Failure::endpoint(describe(&error))
}

/// The error's own text names only its kind, so the cause is added.
fn describe(error: &tokio_postgres::Error) -> String {
    match (error.as_db_error(), std::error::Error::source(error)) {
        (Some(error), _) => format!("PostgreSQL: {} (SQLSTATE {})", error.message(), error.code().code()),
        (None, Some(cause)) => format!("PostgreSQL: {error}: {cause}"),
        (None, None) => format!("PostgreSQL: {error}"),
    }
}
