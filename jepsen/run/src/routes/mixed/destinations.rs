//! The webhook and the table of the mixed fleet. Both reject a message in the way that its field `fault` names.

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::super::Outcome;
use super::super::database::{Database, TABLE};
use super::accounts::{Endpoint, Found, MessageId, now_ms};

/// The faults, and whether they remain after the repair.
pub(super) const FAULTS: [(&str, bool); 6] = [
    ("invalid", true),
    ("forbidden", false),
    ("crash", false),
    ("malformed", true),
    ("closed", false),
    ("slow", false),
];
const SCHEMA: &str = "
    CREATE TABLE messages (id bigserial, arrived timestamptz NOT NULL DEFAULT clock_timestamp(),
        sender bigint NOT NULL, n bigint NOT NULL, fault text NOT NULL CHECK (fault <> 'invalid'));
    CREATE TABLE repairs (done boolean);
    CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF NEW.fault = 'malformed' THEN PERFORM NEW.fault::integer; END IF;
        IF NEW.fault = 'invalid' OR EXISTS (SELECT 1 FROM repairs) THEN RETURN NEW; END IF;
        IF NEW.fault = 'forbidden' THEN RAISE insufficient_privilege; END IF;
        IF NEW.fault = 'closed' THEN PERFORM pg_terminate_backend(pg_backend_pid()); END IF;
        IF NEW.fault = 'slow' THEN PERFORM pg_sleep(0.2); END IF;
        RAISE internal_error;
    END $$;
    CREATE TRIGGER reject BEFORE INSERT ON messages FOR EACH ROW WHEN (NEW.fault <> 'none') EXECUTE FUNCTION reject()";
const ROWS: &str = "SELECT sender, n, (extract(epoch FROM arrived) * 1000)::float8 FROM messages ORDER BY id";
/// How often a request without an answer looks for the repair.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The state of the webhook.
#[derive(Default)]
struct Hook {
    is_repaired: bool,
    /// Delivery is at least once, so only the first request for a message counts.
    known: BTreeSet<MessageId>,
    arrivals: Vec<Found>,
}

/// Both servers. They stop when this is dropped.
pub(super) struct Destinations {
    database: Database,
    url: String,
    hook: Arc<Mutex<Hook>>,
    _server: JoinSet<()>,
}

impl Destinations {
    pub(super) async fn start() -> Outcome<Destinations> {
        let database = Database::start(SCHEMA).await?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let url = format!("http://{}/", listener.local_addr()?);
        let hook = Arc::<Mutex<Hook>>::default();
        let mut server = JoinSet::new();
        server.spawn(serve(listener, hook.clone()));
        Ok(Destinations { database, url, hook, _server: server })
    }

    /// The endpoint's entry in the setting `routing`.
    pub(super) fn definition(&self, endpoint: Endpoint) -> Value {
        match endpoint {
            Endpoint::Hook => json!({ "kind": "webhook", "url": self.url }),
            Endpoint::Db => json!({ "kind": "postgres", "url": self.database.url(), "table": TABLE }),
        }
    }

    pub(super) async fn repair(&self) -> Outcome<()> {
        self.hook.lock().is_repaired = true;
        Ok(self
            .database
            .postgres()
            .connect()
            .await?
            .batch_execute("INSERT INTO repairs VALUES (true)")
            .await?)
    }

    /// The accepted messages, in the order in which each destination has got them.
    pub(super) async fn arrivals(&self) -> Outcome<Vec<Found>> {
        let rows = self.database.postgres().connect().await?.query(ROWS, &[]).await?;
        let mut arrivals = self.hook.lock().arrivals.clone();
        for row in rows {
            let id: MessageId = (row.try_get(0)?, row.try_get(1)?);
            arrivals.push(Found { id, endpoint: Endpoint::Db, arrived_ms: Some(row.try_get(2)?) });
        }
        Ok(arrivals)
    }
}

async fn serve(listener: TcpListener, hook: Arc<Mutex<Hook>>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) =
        listener.accept().await.inspect_err(|error| eprintln!("the webhook has stopped: {error}"))
    {
        while connections.try_join_next().is_some() {}
        let hook = hook.clone();
        let service = service_fn(move |request| answer(hook.clone(), request));
        connections.spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

/// An error closes the connection.
async fn answer(hook: Arc<Mutex<Hook>>, request: Request<Incoming>) -> io::Result<Response<String>> {
    let body = request.into_body().collect().await.map_err(io::Error::other)?.to_bytes();
    let event: Value = serde_json::from_slice(&body)?;
    let is_repaired = || hook.lock().is_repaired;
    let status = match (event["body"]["fault"].as_str().unwrap_or_default(), is_repaired()) {
        ("invalid", _) => StatusCode::BAD_REQUEST,
        ("malformed", _) => StatusCode::UNPROCESSABLE_ENTITY,
        ("forbidden", false) => StatusCode::NOT_FOUND,
        ("crash", false) => StatusCode::INTERNAL_SERVER_ERROR,
        ("closed", false) => return Err(io::Error::other("the fault closes the connection")),
        ("slow", false) => {
            while !is_repaired() {
                sleep(POLL_INTERVAL).await;
            }
            StatusCode::SERVICE_UNAVAILABLE
        }
        _ => {
            let found = Found::of_event(&event, Endpoint::Hook, Some(now_ms()));
            let mut state = hook.lock();
            if state.known.insert(found.id) {
                state.arrivals.push(found);
            }
            StatusCode::OK
        }
    };
    let mut response = Response::new(String::new());
    *response.status_mut() = status;
    Ok(response)
}
