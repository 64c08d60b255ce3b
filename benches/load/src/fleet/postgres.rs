//! PostgreSQL in the fleet benchmark: twins as JSONB with a GIN index on the tags, synchronous commits and no parallel workers.
//!
//! The client speaks only the simple query protocol.

use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::twins::{MODELS, Twins, tags};
use super::{PAGE_ROWS, Work, expect};
use crate::Outcome;
use crate::mqtt::dial;
use crate::postgres::Server;

/// The rows of a transaction, as in a step of Fleetline's jobs.
const TRANSACTION_ROWS: usize = 255;
const SCHEMA: &str = "CREATE TABLE twins (id text PRIMARY KEY, keys text, tags jsonb, properties jsonb); \
                      CREATE INDEX ON twins USING gin (tags jsonb_path_ops)";
/// Version 3.0 of the protocol, and the user.
const STARTUP: &[u8] = b"\0\x03\0\0user\0postgres\0\0";

/// A running server, and a connection to it.
pub struct Postgres {
    pub server: Server,
    connection: Connection,
    twins: Twins,
    updates: usize,
}

impl Postgres {
    pub async fn start(twins: Twins) -> Outcome<Postgres> {
        let server = Server::start().await?;
        let mut connection = Connection::open(server.database.port()).await?;
        connection.query(SCHEMA).await?;
        Ok(Postgres { server, connection, twins, updates: 0 })
    }

    pub(super) async fn perform(&mut self, work: Work) -> Outcome<()> {
        let (connection, twins) = (&mut self.connection, self.twins);
        match work {
            Work::Load(numbers) => {
                let keys = dial::key().repeat(2);
                let row = |number| {
                    format!(
                        "('{}','{keys}','{}','{}')",
                        dial::device(number),
                        tags(number),
                        twins.properties(number)
                    )
                };
                for start in numbers.clone().step_by(TRANSACTION_ROWS) {
                    let rows: Vec<String> =
                        (start..numbers.end.min(start + TRANSACTION_ROWS)).map(row).collect();
                    connection.query(&format!("INSERT INTO twins VALUES {}", rows.join(","))).await?;
                }
                // Autovacuum would do this later. Without it, queries are slower than they need to be.
                connection.query("VACUUM ANALYZE twins").await.map(drop)
            }
            Work::Page(site) => {
                let matching =
                    format!(r#"SELECT id, tags, properties FROM twins WHERE tags @> '{{"site":"s{site}"}}'"#);
                // Without MATERIALIZED, the planner may scan in the order of the primary key and ignore the index.
                let text = format!(
                    "WITH t AS MATERIALIZED ({matching}) SELECT * FROM t ORDER BY id LIMIT {PAGE_ROWS}"
                );
                expect("rows", connection.query(&text).await?, PAGE_ROWS)
            }
            Work::Group => expect(
                "groups",
                connection.query("SELECT tags->'model', count(*) FROM twins GROUP BY 1").await?,
                MODELS,
            ),
            Work::Scan(number) => {
                let text =
                    format!("SELECT id FROM twins WHERE properties #> '{{reported,serial}}' = '{number}'");
                expect("devices", connection.query(&text).await?, 1)
            }
            Work::Job => {
                self.updates += 1;
                let change =
                    format!("properties = jsonb_set(properties, '{{desired,interval}}', '{}')", self.updates);
                let ids: Vec<String> = (0..twins.first_wave()).map(dial::device).collect();
                for ids in ids.chunks(TRANSACTION_ROWS) {
                    let text = format!(
                        "UPDATE twins SET {change} WHERE id = ANY('{{{}}}') RETURNING 1",
                        ids.join(",")
                    );
                    expect("changed devices", connection.query(&text).await?, ids.len())?;
                }
                Ok(())
            }
        }
    }
}

struct Connection(BufReader<TcpStream>);

impl Connection {
    async fn open(port: u16) -> Outcome<Connection> {
        let stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.set_nodelay(true)?;
        let mut connection = Connection(BufReader::with_capacity(256 << 10, stream));
        connection.exchange(b"", STARTUP).await?;
        Ok(connection)
    }

    /// Runs SQL as one transaction, and returns the number of rows in the result.
    async fn query(&mut self, text: &str) -> Outcome<usize> {
        self.exchange(b"Q", &[text.as_bytes(), b"\0"].concat()).await
    }

    /// Sends a message, and counts the rows until the server is ready for the next query.
    async fn exchange(&mut self, kind: &[u8], body: &[u8]) -> Outcome<usize> {
        let length = u32::try_from(body.len() + 4)?.to_be_bytes();
        self.0.write_all(&[kind, &length, body].concat()).await?;
        let (mut rows, mut body) = (0, Vec::new());
        loop {
            let kind = self.0.read_u8().await?;
            body.resize((self.0.read_u32().await? as usize).saturating_sub(4), 0);
            self.0.read_exact(&mut body).await?;
            match kind {
                b'D' => rows += 1,
                b'E' => return Err(String::from_utf8_lossy(&body).replace('\0', " ").into()),
                b'Z' => return Ok(rows),
                _ => {}
            }
        }
    }
}
