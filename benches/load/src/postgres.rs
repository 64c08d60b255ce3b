//! Debian's PostgreSQL server as a process of a benchmark. It is installed on first use.

use std::path::Path;
use std::time::Duration;

use fleetline_local_cluster::LocalPostgres;

use crate::process::Servers;
use crate::{Outcome, install};

/// A running server.
pub struct Server {
    /// Declared before `servers`, so that the server is stopped before its processes are killed.
    pub database: LocalPostgres,
    pub servers: Servers,
}

impl Server {
    /// Starts a server with an empty database, and waits until it accepts connections.
    ///
    /// # Errors
    /// When it can't be installed, or doesn't start.
    pub async fn start() -> Outcome<Server> {
        if LocalPostgres::programs().is_none() {
            install::debian("postgresql", "/usr/bin/pg_lsclusters")?;
        }
        let servers = Servers::new()?;
        let mut server = Server { database: LocalPostgres::create(servers.root())?, servers };
        let command = server.database.server();
        server.servers.start(Path::new(command.get_program()), command.get_args())?;
        for _ in 0..600 {
            if server.database.connect().await.is_ok() {
                return Ok(server);
            }
            server.servers.check()?;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Err("PostgreSQL accepts no connection".into())
    }
}
