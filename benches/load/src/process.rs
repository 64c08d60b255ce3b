//! Server processes with all that they start: watched for CPU and memory, killed when dropped.
//!
//! Used by each system's module. Data lies in a folder beside the build, never in the system's folder
//! for temporary files: that may be memory, and then every sync would be free.
//!
//! Invariant: a figure is of all processes or an error; one that has ended is never counted as idle.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::Outcome;

/// Bytes of a log that an error shows.
const LOG_TAIL_BYTES: usize = 600;
/// Linux counts process times in hundredths of a second (USER_HZ), whatever the kernel's own tick.
const TICKS_PER_S: f64 = 100.0;
/// The fields of `/proc/PID/stat` with the user and system time, counted from behind the name.
const OWN_TIMES: Range<usize> = 11..13;
/// The same with the times of children that have ended.
const ALL_TIMES: Range<usize> = 11..15;

/// The processes of one system.
pub struct Servers {
    root: tempfile::TempDir,
    children: Vec<Child>,
    /// How each was started.
    commands: Vec<(PathBuf, Vec<OsString>)>,
    /// Additional variables for each process.
    pub environment: Vec<(&'static str, OsString)>,
    /// The addresses at which the first servers answer `GET /metrics`. Other systems have none.
    pub metrics_addresses: Vec<SocketAddr>,
}

impl Servers {
    /// None yet, with a folder for their data.
    pub fn new() -> Outcome<Servers> {
        let dir = std::env::current_exe()?.with_file_name("../bench-data");
        std::fs::create_dir_all(&dir)?;
        let root = tempfile::tempdir_in(dir.canonicalize()?)?;
        Ok(Servers {
            root,
            children: Vec::new(),
            commands: Vec::new(),
            environment: Vec::new(),
            metrics_addresses: Vec::new(),
        })
    }

    /// The folder.
    pub fn root(&self) -> &Path {
        self.root.path()
    }

    /// Starts a process; its output goes to a file in the folder.
    pub fn start(
        &mut self,
        program: &Path,
        arguments: impl IntoIterator<Item = impl AsRef<OsStr>>,
    ) -> Outcome<()> {
        let arguments = arguments.into_iter().map(|argument| argument.as_ref().to_owned()).collect();
        self.commands.push((program.to_owned(), arguments));
        let child = self.spawn(self.children.len())?;
        self.children.push(child);
        Ok(())
    }

    fn spawn(&self, number: usize) -> Outcome<Child> {
        let log = File::create(self.log_of(number))?;
        let (program, arguments) = &self.commands[number];
        let child = Command::new(program)
            .args(arguments)
            .envs(self.environment.iter().cloned())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn();
        child.map_err(|error| format!("{}: {error}", program.display()).into())
    }

    /// Kills the process of that number, as a lack of memory does.
    ///
    /// # Errors
    /// When it can't be waited for.
    pub fn kill(&mut self, number: usize) -> Outcome<()> {
        self.children[number].kill()?;
        self.children[number].wait()?;
        Ok(())
    }

    /// Kills all processes except the first `count`, and leaves them out of later figures.
    pub fn keep_first(&mut self, count: usize) -> Outcome<()> {
        (count..self.children.len()).try_for_each(|number| self.kill(number))?;
        self.children.truncate(count);
        self.commands.truncate(count);
        Ok(())
    }

    /// Starts the process of that number again, which has ended.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn restart(&mut self, number: usize) -> Outcome<()> {
        self.children[number] = self.spawn(number)?;
        Ok(())
    }

    /// Fails when one has ended, with the end of what it wrote.
    pub fn check(&mut self) -> Outcome<()> {
        for number in 0..self.children.len() {
            if let Some(status) = self.children[number].try_wait()? {
                let log = std::fs::read(self.log_of(number)).unwrap_or_default();
                let tail = &log[log.len().saturating_sub(LOG_TAIL_BYTES)..];
                let tail = String::from_utf8_lossy(tail);
                return Err(format!("server {number} has ended ({status}): {}", tail.trim()).into());
            }
        }
        Ok(())
    }

    /// Waits until somebody listens there.
    ///
    /// # Errors
    /// When one ends, or nobody does within a minute.
    pub async fn wait_listening(&mut self, address: SocketAddr) -> Outcome<()> {
        for _ in 0..600 {
            self.check()?;
            if tokio::net::TcpStream::connect(address).await.is_ok() {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Err(format!("nobody listens on {address}").into())
    }

    /// All processes: those started here, theirs, and so on.
    fn family(&self) -> Outcome<Vec<u32>> {
        let mut parents = Vec::new();
        for entry in std::fs::read_dir("/proc")? {
            let name = entry?.file_name();
            let Some(pid) = name.to_str().and_then(|name| name.parse::<u32>().ok()) else { continue };
            // One that has ended meanwhile has no file any more.
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            parents.extend(parent(&stat).map(|parent| (pid, parent)));
        }
        let mut family: Vec<u32> = self.children.iter().map(Child::id).collect();
        let mut at = 0;
        while let Some(member) = family.get(at).copied() {
            family.extend(parents.iter().filter(|(_, parent)| *parent == member).map(|(pid, _)| *pid));
            at += 1;
        }
        Ok(family)
    }

    /// CPU seconds that all of them have used, user and system, all threads, and what they have started.
    ///
    /// # Errors
    /// When one has ended.
    pub fn cpu_seconds(&mut self) -> Outcome<f64> {
        self.check()?;
        let mut sum = 0;
        for pid in self.family()? {
            let file = format!("/proc/{pid}/stat");
            match std::fs::read_to_string(&file) {
                Ok(stat) => sum += ticks(&stat, ALL_TIMES).ok_or_else(|| format!("{file} is strange"))?,
                // Its parent has what it used.
                Err(_) if !self.children.iter().any(|child| child.id() == pid) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(sum as f64 / TICKS_PER_S)
    }

    /// CPU seconds of the servers alone, without the processes that they have started.
    ///
    /// # Errors
    /// When one has ended.
    pub fn own_cpu_seconds(&mut self) -> Outcome<f64> {
        self.check()?;
        let mut sum = 0;
        for child in &self.children {
            let file = format!("/proc/{}/stat", child.id());
            sum += ticks(&std::fs::read_to_string(&file)?, OWN_TIMES)
                .ok_or_else(|| format!("{file} is strange"))?;
        }
        Ok(sum as f64 / TICKS_PER_S)
    }

    /// The voluntary and involuntary context switches of each of their threads, by thread ID.
    ///
    /// # Errors
    /// When a server has ended.
    pub fn context_switches(&self) -> Outcome<BTreeMap<u32, u64>> {
        let mut switches = BTreeMap::new();
        for child in &self.children {
            for thread in std::fs::read_dir(format!("/proc/{}/task", child.id()))? {
                let thread = thread?;
                // A thread that has just ended has no file any more.
                let status = std::fs::read_to_string(thread.path().join("status")).unwrap_or_default();
                let counts = status.lines().filter_map(|line| line.split_once("ctxt_switches:"));
                let sum: u64 = counts.filter_map(|(_, count)| count.trim().parse::<u64>().ok()).sum();
                switches.insert(thread.file_name().to_string_lossy().parse::<u32>()?, sum);
            }
        }
        Ok(switches)
    }

    /// Memory that all of them have resident, in MiB.
    ///
    /// # Errors
    /// When one has ended.
    pub fn rss_mib(&mut self) -> Outcome<u64> {
        Ok(self.rss_kib()? / 1024)
    }

    /// The same in KiB.
    ///
    /// # Errors
    /// When one has ended.
    pub fn rss_kib(&mut self) -> Outcome<u64> {
        self.check()?;
        let mut kib = 0;
        for pid in self.family()? {
            let file = format!("/proc/{pid}/status");
            let found = std::fs::read_to_string(&file).ok().and_then(|status| rss_kib(&status));
            match found {
                Some(found) => kib += found,
                None if !self.children.iter().any(|child| child.id() == pid) => {}
                None => return Err(format!("{file} has no VmRSS").into()),
            }
        }
        Ok(kib)
    }

    /// The resident memory of each server in MiB: now, and at its peak.
    ///
    /// # Errors
    /// When a server has ended.
    pub fn memory_mib(&mut self) -> Outcome<Vec<(u64, u64)>> {
        self.check()?;
        let of_server = |child: &Child| {
            let status = std::fs::read_to_string(format!("/proc/{}/status", child.id()))?;
            let (now, peak) =
                rss_kib(&status).zip(status_kib(&status, "VmHWM:")).ok_or("a server has no VmRSS")?;
            Ok((now / 1024, peak / 1024))
        };
        self.children.iter().map(of_server).collect()
    }

    /// The resident MiB of each server, without the pages of its program. The kernel can drop those at any time.
    pub(crate) fn anonymous_mib(&mut self) -> Outcome<Vec<u64>> {
        self.check()?;
        let of_server = |child: &Child| {
            let status = std::fs::read_to_string(format!("/proc/{}/status", child.id()))?;
            Ok(status_kib(&status, "RssAnon:").ok_or("a server has no RssAnon")? / 1024)
        };
        self.children.iter().map(of_server).collect()
    }

    fn log_of(&self, number: usize) -> PathBuf {
        self.root().join(format!("{number}.log"))
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        // Their child processes come first, because they can't be found afterwards.
        for pid in self.family().unwrap_or_default().into_iter().skip(self.children.len()) {
            if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
                // It may have ended by itself.
                let _ = kill_process(pid, Signal::KILL);
            }
        }
        for child in &mut self.children {
            // It may have ended by itself.
            drop(child.kill());
            drop(child.wait());
        }
    }
}

/// The sum of these times in `/proc/PID/stat`.
fn ticks(stat: &str, times: Range<usize>) -> Option<u64> {
    // The name may hold spaces and brackets: fields are counted behind the last closing one.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    times.map(|at| fields.get(at)?.parse::<u64>().ok()).sum()
}

/// The parent of a process, from the same file.
fn parent(stat: &str) -> Option<u32> {
    stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()
}

/// Resident KiB in `/proc/PID/status`.
fn rss_kib(status: &str) -> Option<u64> {
    status_kib(status, "VmRSS:")
}

fn status_kib(status: &str, field: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    line.trim().strip_suffix("kB")?.trim().parse().ok()
}

/// The most memory that a running process has had resident, in MiB.
pub fn peak_mib(pid: u32) -> Outcome<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    Ok(status_kib(&status, "VmHWM:").ok_or("a process has no VmHWM")?.div_ceil(1024))
}

/// Ports that were free a moment ago, for TCP and UDP, all different.
pub fn free_ports(count: usize) -> Outcome<Vec<u16>> {
    let mut held = Vec::new();
    for _ in 0..100 * count {
        if held.len() == count {
            break;
        }
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let port = listener.local_addr()?.port();
        if let Ok(socket) = UdpSocket::bind((Ipv4Addr::LOCALHOST, port)) {
            // Both are kept until all are chosen, so that none is chosen twice.
            held.push((port, listener, socket));
        }
    }
    if held.len() == count {
        Ok(held.into_iter().map(|(port, _, _)| port).collect())
    } else {
        Err("no free ports on 127.0.0.1".into())
    }
}

/// A binary beside this one.
pub fn beside(name: &str) -> Outcome<PathBuf> {
    let path = std::env::current_exe()?.with_file_name(name);
    if path.is_file() {
        Ok(path)
    } else {
        Err(format!("{} is missing: build it first", path.display()).into())
    }
}

/// The first line that a program prints about its version, for the protocol of the run.
pub fn version(program: &Path) -> String {
    let output = Command::new(program).arg("--version").output();
    let text = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
    text.lines().next().unwrap_or("of unknown version").to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A new child process shares this process's sockets until its `exec`, which keeps their ports in use.
    static SPAWNING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());

    /// Times are found behind a name that looks like more fields; what is cut off is no zero.
    #[test]
    fn times_are_found() {
        let stat = "42 (a) b (c)) S 1 2 3 4 5 6 7 8 9 10 700 55 30 4 20 0 9 0 1";
        assert_eq!((ticks(stat, ALL_TIMES), parent(stat)), (Some(789), Some(1)));
        assert_eq!(ticks(stat, OWN_TIMES), Some(755));
        assert_eq!(ticks("42 (a) S 1 2 3", ALL_TIMES), None);
        assert_eq!(ticks("", ALL_TIMES), None);
    }

    /// Resident memory is read in KiB; a process without any (a zombie) is no zero.
    #[test]
    fn memory_is_found() {
        assert_eq!(rss_kib("Name:\tx\nVmRSS:\t  2048 kB\nThreads:\t1\n"), Some(2048));
        assert_eq!(rss_kib("Name:\tx\nThreads:\t1\n"), None);
    }

    /// A process that runs has figures; one that has ended is an error with its last words; both are gone
    /// after the drop.
    #[test]
    fn processes_are_watched_and_killed() {
        let _turn = SPAWNING.lock();
        let mut servers = Servers::new().unwrap();
        servers.start(Path::new("/bin/sleep"), ["600"]).unwrap();
        servers.check().unwrap();
        assert!(servers.cpu_seconds().unwrap() < 60.0);
        servers.rss_mib().unwrap();
        servers.start(Path::new("/bin/sh"), ["-c", "echo port taken; exit 3"]).unwrap();
        servers.children[1].wait().unwrap();
        let error = servers.check().unwrap_err().to_string();
        assert!(error.contains("server 1") && error.contains("port taken"), "{error}");
        assert!(servers.cpu_seconds().is_err());
        let pid = servers.children[0].id();
        let root = servers.root().to_owned();
        drop(servers);
        assert!(!Path::new(&format!("/proc/{pid}")).exists() && !root.exists());
    }

    /// A server's child processes count as the server, and end with it.
    #[test]
    fn families_belong_together() {
        let _turn = SPAWNING.lock();
        let mut servers = Servers::new().unwrap();
        servers.start(Path::new("/bin/sh"), ["-c", "sleep 600 & wait"]).unwrap();
        let family = loop {
            let family = servers.family().unwrap();
            if family.len() == 2 {
                break family;
            }
            std::thread::yield_now();
        };
        servers.cpu_seconds().unwrap();
        drop(servers);
        let is_alive = || {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", family[1])).unwrap_or_default();
            // The orphan's new parent may not have reaped it yet.
            !stat.is_empty() && !stat.contains(") Z ")
        };
        while is_alive() {
            std::thread::yield_now();
        }
    }

    /// Ports are different and can be bound.
    #[test]
    fn ports_are_free() {
        let _turn = SPAWNING.lock();
        let mut ports = free_ports(20).unwrap();
        TcpListener::bind((Ipv4Addr::LOCALHOST, ports[0])).unwrap();
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), 20);
    }
}
