//! A PostgreSQL server with its own data directory on 127.0.0.1, for campaigns and benchmarks.
//!
//! The programs are those of Debian's package `postgresql`. The user `postgres` needs no password, and commits are
//! synchronous. The server is stopped when its [`LocalPostgres`] is dropped.

use std::ffi::OsStr;
use std::fs::Permissions;
use std::io;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio_postgres::{Client, Config, NoTls};

use crate::process::free_port;

const SETTINGS: [&str; 5] = [
    "listen_addresses=127.0.0.1",
    "unix_socket_directories=",
    "max_parallel_workers_per_gather=0",
    "shared_buffers=256MB",
    "dynamic_shared_memory_type=mmap",
];

/// A data directory and a port. The caller runs [`LocalPostgres::server`], so that it can watch the process.
#[derive(Debug)]
pub struct LocalPostgres {
    programs: PathBuf,
    data: TempDir,
    port: u16,
}

impl LocalPostgres {
    /// The directory with the server's programs, if PostgreSQL is installed.
    pub fn programs() -> Option<PathBuf> {
        let versions = Path::new("/usr/lib/postgresql").read_dir().ok()?.flatten();
        versions.map(|version| version.path().join("bin")).filter(|bin| bin.join("postgres").is_file()).max()
    }

    /// Creates a data directory in `parent`. Under root, it makes `parent` readable for the user `postgres`, and uses
    /// `/var/tmp` instead if that user still can't reach `parent`.
    ///
    /// # Errors
    /// When PostgreSQL is not installed, or `initdb` fails.
    pub fn create(parent: &Path) -> io::Result<LocalPostgres> {
        let programs = LocalPostgres::programs()
            .ok_or_else(|| io::Error::other("PostgreSQL is missing: install Debian's package postgresql"))?;
        let postgres = LocalPostgres { programs, data: data_directory(parent)?, port: free_port()?.port() };
        let options = ["--auth=trust", "--username=postgres", "--no-locale", "--encoding=UTF8"];
        succeed(postgres.command("initdb").args(options).arg(postgres.data.path()))?;
        Ok(postgres)
    }

    /// The server's port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The URL of the database `postgres`.
    pub fn url(&self) -> String {
        format!("postgres://postgres@127.0.0.1:{}/postgres?sslmode=disable", self.port)
    }

    /// The command that runs the server in the foreground.
    pub fn server(&self) -> Command {
        let mut server = self.command("postgres");
        server.arg("-D").arg(self.data.path()).args(["-p", &self.port.to_string()]);
        server.args(SETTINGS.iter().flat_map(|setting| ["-c", setting]));
        server
    }

    /// Opens a connection.
    ///
    /// # Errors
    /// When the server is down, or is still starting.
    pub async fn connect(&self) -> io::Result<Client> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).await?;
        stream.set_nodelay(true)?;
        let mut config = Config::new();
        config.user("postgres");
        let (client, connection) = config.connect_raw(stream, NoTls).await.map_err(io::Error::other)?;
        // The client's next request reports a lost connection.
        tokio::spawn(async move { drop(connection.await) });
        Ok(client)
    }

    /// Aborts open transactions, writes a checkpoint, and stops the server.
    ///
    /// # Errors
    /// When the server isn't running.
    pub fn stop(&self) -> io::Result<()> {
        self.shut_down("--mode=fast")
    }

    /// Stops the server without a checkpoint, so its next start is a crash recovery. Unlike SIGKILL, this leaves no shared
    /// memory behind.
    ///
    /// # Errors
    /// When the server isn't running.
    pub fn crash(&self) -> io::Result<()> {
        self.shut_down("--mode=immediate")
    }

    fn shut_down(&self, mode: &str) -> io::Result<()> {
        succeed(self.command("pg_ctl").args(["stop", mode, "--timeout=600", "-D"]).arg(self.data.path()))
    }

    fn command(&self, name: &str) -> Command {
        unprivileged(self.programs.join(name))
    }
}

impl Drop for LocalPostgres {
    fn drop(&mut self) {
        // The server may not be running.
        drop(self.crash());
    }
}

/// An empty directory that belongs to the server's user.
fn data_directory(parent: &Path) -> io::Result<TempDir> {
    let create_in = |parent: &Path| tempfile::Builder::new().prefix("fleetline-postgres-").tempdir_in(parent);
    if !rustix::process::geteuid().is_root() {
        return create_in(parent);
    }
    std::fs::set_permissions(parent, Permissions::from_mode(0o755))?;
    let is_reachable = unprivileged("test").arg("-x").arg(std::path::absolute(parent)?).status()?.success();
    let data = create_in(if is_reachable { parent } else { Path::new("/var/tmp") })?;
    succeed(Command::new("chown").arg("postgres:").arg(data.path()))?;
    Ok(data)
}

/// Under root, the command runs as the user `postgres`, because the server refuses to run as root. That user may be unable
/// to enter the current directory.
fn unprivileged(program: impl AsRef<OsStr>) -> Command {
    if !rustix::process::geteuid().is_root() {
        return Command::new(program);
    }
    let mut command = Command::new("setpriv");
    command.args(["--reuid=postgres", "--regid=postgres", "--clear-groups", "env", "--chdir=/"]).arg(program);
    command
}

fn succeed(command: &mut Command) -> io::Result<()> {
    let output = command.output()?;
    if output.status.success() {
        Ok(())
    } else {
        Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
    }
}
