//! One node as a process.

use std::ffi::OsStr;
use std::fs::File;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use crate::http_get;

/// Where a node listens.
#[derive(Clone, Copy, Debug)]
pub struct NodeAddresses {
    /// Clients, over QUIC.
    pub client: SocketAddr,
    /// Other nodes.
    pub peer: SocketAddr,
    /// Health, status and metrics.
    pub ops: SocketAddr,
    /// Devices and services, over HTTPS.
    pub https: SocketAddr,
    /// Devices over MQTT, without TLS.
    pub mqtt: SocketAddr,
    /// The same, over TLS and over QUIC.
    pub mqtts: SocketAddr,
    /// Devices and services over AMQP, over TLS.
    pub amqps: SocketAddr,
}

/// Where a node lives, when a plain folder and 127.0.0.1 aren't enough.
#[derive(Clone, Debug)]
pub struct Place {
    /// Its data directory; its log file lies beside it.
    pub folder: PathBuf,
    /// Where it listens; free ports of 127.0.0.1 when nothing is said.
    pub addresses: Option<NodeAddresses>,
    /// Words in front of its command line, such as `nsenter --net=FILE` or `env NAME=VALUE`. They have to
    /// become the node (`exec`): signals go to the process that is started.
    pub enter: Vec<String>,
}

impl Place {
    /// A folder, on 127.0.0.1.
    pub fn plain(folder: PathBuf) -> Place {
        Place { folder, addresses: None, enter: Vec::new() }
    }
}

/// A node of a [`crate::LocalCluster`]. Killed when dropped.
#[derive(Debug)]
pub struct NodeProcess {
    number: usize,
    host: usize,
    binary: PathBuf,
    place: Place,
    addresses: NodeAddresses,
    child: Option<Child>,
    pub(crate) token: Option<String>,
}

/// How often a port is drawn before the machine is held to have none.
const PORT_TRIES: usize = 100;
/// Below it well-known services have theirs.
const PORT_MIN: u16 = 10_000;

/// Files of the ports that this process has drawn. As long as it holds them, no other test of this machine gets one of
/// these, also while its node is down.
static DRAWN: Mutex<Vec<File>> = Mutex::new(Vec::new());

/// Takes a port for this process; `false` when another one has it.
fn take(port: u16) -> bool {
    let folder = std::env::temp_dir().join("fleetline-test-ports");
    let made = std::fs::create_dir_all(&folder);
    let file =
        made.and_then(|()| File::options().create(true).append(true).open(folder.join(port.to_string())));
    // A folder that is another user's tells nothing.
    let Ok(file) = file else { return true };
    let is_taken = file.try_lock().is_ok();
    if is_taken {
        DRAWN.lock().unwrap_or_else(PoisonError::into_inner).push(file);
    }
    is_taken
}

/// A port that is free for TCP and for UDP, from below those that the system gives to connections: there anybody could
/// get it before the node does.
pub(crate) fn free_port() -> io::Result<SocketAddr> {
    // The tests of one process keep more than the usual 1,024 files in `DRAWN`. A few tests also work without this.
    drop(fleetline_env::descriptors::allow_all());
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let first = range.split_whitespace().next().and_then(|first| first.parse().ok());
    let ports = first.filter(|first| *first > PORT_MIN + 1000).unwrap_or(32_768) - PORT_MIN;
    for _ in 0..PORT_TRIES {
        let drawn = RandomState::new().build_hasher().finish() % u64::from(ports);
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, PORT_MIN + drawn as u16));
        if TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok() && take(address.port()) {
            return Ok(address);
        }
    }
    Err(io::Error::new(io::ErrorKind::AddrInUse, "no port is free for TCP and UDP"))
}

impl NodeAddresses {
    /// Ports on 127.0.0.1 that no other test of this machine gets.
    ///
    /// # Errors
    /// When no port is free.
    pub fn free() -> io::Result<NodeAddresses> {
        Ok(NodeAddresses {
            client: free_port()?,
            peer: free_port()?,
            ops: free_port()?,
            https: free_port()?,
            mqtt: free_port()?,
            mqtts: free_port()?,
            amqps: free_port()?,
        })
    }
}

impl NodeProcess {
    /// A node that isn't started yet. Its data directory stays as it is.
    ///
    /// # Errors
    /// When no port is free.
    pub fn new(number: usize, host: usize, binary: &Path, place: Place) -> io::Result<NodeProcess> {
        let addresses = place.addresses.map_or_else(NodeAddresses::free, Ok)?;
        Ok(NodeProcess {
            number,
            host,
            binary: binary.to_owned(),
            place,
            addresses,
            child: None,
            token: None,
        })
    }

    /// The how-manieth node of its cluster it is, from 1.
    pub fn number(&self) -> usize {
        self.number
    }

    /// Which place of the cluster's layout it has, from 0. Another node may have had it before.
    pub fn host(&self) -> usize {
        self.host
    }

    /// Where it listens.
    pub fn addresses(&self) -> NodeAddresses {
        self.addresses
    }

    /// Makes it listen on these addresses from its next start on.
    pub fn set_addresses(&mut self, addresses: NodeAddresses) {
        self.addresses = addresses;
    }

    /// The token that it has joined with, if any.
    pub fn token(&self) -> Option<&str> {
        self.token.as_deref()
    }

    /// Its data directory.
    pub fn folder(&self) -> &Path {
        &self.place.folder
    }

    /// Has it run this binary from its next start on: another release.
    pub fn set_binary(&mut self, binary: &Path) {
        self.binary = binary.to_owned();
    }

    /// Starts the process, with more arguments for `serve`. Its log goes to a file beside its folder.
    ///
    /// # Errors
    /// When it can't be started.
    pub fn start(&mut self, arguments: &[&str]) -> io::Result<()> {
        let log = File::options().create(true).append(true).open(self.log_path())?;
        let words = || self.place.enter.iter().map(OsStr::new).chain([self.binary.as_os_str()]);
        let child = Command::new(words().next().unwrap_or_default())
            .args(words().skip(1))
            .arg("serve")
            .arg("--data")
            .arg(&self.place.folder)
            .args(["--listen", &self.addresses.client.to_string()])
            .args(["--peer-listen", &self.addresses.peer.to_string()])
            .args(["--ops-listen", &self.addresses.ops.to_string()])
            .args(["--https-listen", &self.addresses.https.to_string()])
            .args(["--mqtt-plain-listen", &self.addresses.mqtt.to_string()])
            .args(["--mqtt-listen", &self.addresses.mqtts.to_string()])
            .args(["--amqp-listen", &self.addresses.amqps.to_string()])
            // Release 0.2.0, which the upgrade tests start, would refuse the flag.
            .env("FLEETLINE_KAFKA_LISTEN", "off")
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        self.child = Some(child);
        Ok(())
    }

    fn log_path(&self) -> PathBuf {
        self.place.folder.with_extension("log")
    }

    /// Its log output.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    /// Its process id while it runs.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Waits until `/readyz` says yes.
    ///
    /// # Errors
    /// When the process ends before.
    pub fn wait_ready(&mut self) -> io::Result<()> {
        loop {
            self.check_alive()?;
            if let Ok((200, _)) = http_get(self.addresses.ops, "/readyz") {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// An error when the process was started and has ended by itself; told once.
    ///
    /// # Errors
    /// The end, with the last lines of the log.
    pub fn check_alive(&mut self) -> io::Result<()> {
        let Some(child) = &mut self.child else { return Ok(()) };
        let Some(status) = child.try_wait()? else { return Ok(()) };
        self.child = None;
        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        let tail = &lines[lines.len().saturating_sub(30)..];
        Err(io::Error::other(format!("node {} ended ({status}):\n{}", self.number, tail.join("\n"))))
    }

    /// Waits until it has ended by itself; gives what it has logged.
    ///
    /// # Errors
    /// When it doesn't run.
    pub fn wait_end(&mut self) -> io::Result<String> {
        self.pid().ok_or_else(|| io::Error::other(format!("node {} doesn't run", self.number)))?;
        self.reap()?;
        Ok(self.log())
    }

    fn running_pid(&self) -> io::Result<Pid> {
        let pid = self.pid().and_then(|pid| Pid::from_raw(pid as i32));
        pid.ok_or_else(|| io::Error::other(format!("node {} doesn't run", self.number)))
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        kill_process(self.running_pid()?, signal).map_err(io::Error::from)
    }

    /// Kills it at once, as the kernel would (SIGKILL), and waits until it is gone.
    ///
    /// # Errors
    /// When it doesn't run.
    pub fn kill(&mut self) -> io::Result<()> {
        self.signal(Signal::KILL)?;
        self.reap()
    }

    /// Asks it to stop (SIGTERM) and waits until it has.
    ///
    /// # Errors
    /// When it doesn't run.
    pub fn stop(&mut self) -> io::Result<()> {
        self.terminate()?;
        self.reap()
    }

    /// Asks it to stop (SIGTERM).
    ///
    /// # Errors
    /// When it doesn't run.
    pub fn terminate(&self) -> io::Result<()> {
        self.signal(Signal::TERM)
    }

    /// Freezes it (SIGSTOP).
    ///
    /// # Errors
    /// When it doesn't run.
    pub fn pause(&self) -> io::Result<()> {
        self.signal(Signal::STOP)
    }

    /// Freezes the process, and waits until all its threads have stopped. After [`NodeProcess::pause`] alone, the node
    /// still answers until the kernel schedules the thread that receives the signal.
    ///
    /// # Errors
    /// When it doesn't run.
    pub fn pause_and_wait(&self) -> io::Result<()> {
        self.pause()?;
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(self.running_pid()?), options)?;
        Ok(())
    }

    /// Lets it go on (SIGCONT).
    ///
    /// # Errors
    /// When it doesn't run.
    pub fn resume(&self) -> io::Result<()> {
        self.signal(Signal::CONT)
    }

    fn reap(&mut self) -> io::Result<()> {
        if let Some(mut child) = self.child.take() {
            child.wait()?;
        }
        Ok(())
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // It may have ended by itself.
            drop(child.kill());
            drop(child.wait());
        }
    }
}
