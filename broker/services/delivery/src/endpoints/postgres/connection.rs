//! Opens connections to a PostgreSQL server, through the node's address rule.
//!
//! Unlike libpq, the node verifies the server's certificate whenever it uses TLS.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use fleetline_outbound::{AddressRule, tls_config};
use fleetline_routes::setting::{Postgres, PostgresTls};
use tokio::net::TcpStream;
use tokio_postgres::config::SslMode;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{Client, Config};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::task::AbortOnDropHandle;

use super::{describe, failure_of};
use crate::destination::Failure;

/// The time limit for the name lookup, the connection and the login.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// An open connection. Dropping it closes the socket, and the server then rolls back its transaction.
pub(super) struct Connection {
    _task: AbortOnDropHandle<()>,
    pub(super) client: Client,
}

/// The address and the login of a server.
pub(super) struct Connector {
    rule: Arc<AddressRule>,
    host: String,
    port: u16,
    config: Config,
    authority: Option<String>,
}

impl Connector {
    pub(super) fn new(setting: &Postgres, rule: Arc<AddressRule>) -> Result<Connector, String> {
        let address = setting.address()?;
        let authority = (!setting.authority.is_empty()).then(|| setting.authority.clone());
        let mut config = Config::new();
        config.user(address.user).dbname(address.database).application_name("fleetline");
        if !setting.password.is_empty() {
            config.password(&setting.password);
        }
        config.ssl_mode(match address.tls {
            PostgresTls::Disabled => SslMode::Disable,
            PostgresTls::Preferred if authority.is_none() => SslMode::Prefer,
            PostgresTls::Preferred | PostgresTls::Required => SslMode::Require,
        });
        Ok(Connector { rule, host: address.host, port: address.port, config, authority })
    }

    pub(super) async fn connect(&self) -> Result<Connection, Failure> {
        tokio::time::timeout(CONNECT_TIMEOUT, self.log_in()).await.unwrap_or_else(|_| {
            let seconds = CONNECT_TIMEOUT.as_secs();
            Err(Failure::TimedOut(format!("cannot connect to PostgreSQL within {seconds} s")))
        })
    }

    async fn log_in(&self) -> Result<Connection, Failure> {
        let socket = self.rule.connect(&self.host, self.port).await;
        let socket =
            socket.map_err(|error| Failure::endpoint(format!("cannot connect to PostgreSQL: {error}")))?;
        let mut tls = MakeRustlsConnect::new(tls_config(self.authority.as_deref())?);
        let tls =
            MakeTlsConnect::<TcpStream>::make_tls_connect(&mut tls, &self.host).map_err(Failure::endpoint)?;
        let (client, mut connection) = self.config.connect_raw(socket, tls).await.map_err(login_failure)?;
        // An error of the connection also fails the client's requests. Notices are dropped: the library would log each
        // notice, and a trigger can raise a notice for every row.
        let task = tokio::spawn(async move {
            while let Some(Ok(_)) = poll_fn(|context| connection.poll_message(context)).await {}
        });
        Ok(Connection { _task: AbortOnDropHandle::new(task), client })
    }
}

fn login_failure(error: tokio_postgres::Error) -> Failure {
    let mut reason = describe(&error);
    if fleetline_outbound::is_certificate_refusal(&error) {
        reason.push_str("; set authority to the server's CA certificate, or add sslmode=disable to the URL");
    }
    failure_of(error.code(), reason)
}
