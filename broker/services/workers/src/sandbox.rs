//! Sandboxes a worker process with Landlock (Linux 5.13 and later), whichever user it runs as.
//!
//! The thread that starts the process is restricted first. The process inherits the restriction, even across a change
//! of user, and cannot remove it. It can read the system's programs and libraries, the app and its packages. It can
//! write only to its own home and to shared temporary directories, which it cannot list. A process that runs as
//! another user than the node also keeps that user's access, except to the files of the node and of other apps. No
//! program can raise its privileges. Features of newer kernels are used where available ([`Kernel`]):
//!
//! | kernel | a process can't |
//! |---|---|
//! | 5.13 | read or write other files; look into processes outside, those of other apps included |
//! | 6.7 | connect to the node's inner ports (`network`) |
//! | 6.12 | send signals to processes outside |
//!
//! A directory that contains the node's data is never allowed as a whole. Its names can be listed, and the entries
//! next to the data can be read. The exception is a shared directory such as `/tmp`, once file permissions protect
//! the data (`shared_temp`).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use landlock::{
    ABI, Access, AccessFs, AccessNet, CompatLevel, Compatible, NetPort, Ruleset, RulesetAttr, RulesetCreated,
    RulesetCreatedAttr, RulesetError, RulesetStatus, Scope, path_beneath_rules,
};
use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::socket_filter;

/// The Landlock version that is requested where available. Only the first version is required.
const WANTED: ABI = ABI::V10;

/// The system paths that every program reads. From `/etc` only the files that libraries need are included, because it
/// also holds keys.
const SYSTEM: [&str; 31] = [
    "/usr",
    "/bin",
    "/sbin",
    "/lib",
    "/lib32",
    "/lib64",
    "/nix/store",
    "/proc",
    "/sys",
    "/run/systemd/resolve",
    "/run/resolvconf",
    "/etc/alternatives",
    "/etc/ca-certificates",
    "/etc/group",
    "/etc/host.conf",
    "/etc/hosts",
    "/etc/ld.so.cache",
    "/etc/ld.so.conf",
    "/etc/ld.so.conf.d",
    "/etc/localtime",
    "/etc/mime.types",
    "/etc/nsswitch.conf",
    "/etc/os-release",
    "/etc/passwd",
    "/etc/pki/tls/certs",
    "/etc/protocols",
    "/etc/resolv.conf",
    "/etc/services",
    "/etc/ssl/certs",
    "/etc/ssl/openssl.cnf",
    "/etc/timezone",
];
/// The device files that every program may write to.
const DEVICES: [&str; 6] = ["/dev/full", "/dev/null", "/dev/random", "/dev/tty", "/dev/urandom", "/dev/zero"];
/// The shared temporary directories. An app has its own temporary directory (`TMPDIR`), but some apps hard-code these
/// paths, and semaphores need them. They cannot be listed, so an app cannot discover another app's files.
pub(crate) const COMMON: [&str; 3] = ["/dev/shm", "/tmp", "/var/tmp"];

/// The paths that a process may access in addition to the system paths.
#[derive(Clone, Debug, Default)]
pub(crate) struct Confinement {
    pub(crate) read: Vec<PathBuf>,
    pub(crate) write: Vec<PathBuf>,
    /// The node's data. No directory that contains it is allowed as a whole.
    pub(crate) kept: PathBuf,
    /// File permissions keep the process out of the node's data, so a shared directory that contains it may be opened.
    pub(crate) is_data_closed: bool,
    /// The node's folders, for a process of another user, to whom everything else is open as far as it is to that user.
    pub(crate) closed: Vec<PathBuf>,
    /// It may connect to the ports that all of these allow.
    pub(crate) ports: Vec<Ports>,
    /// The kernel has no Landlock, so only the process's user isolates it.
    pub(crate) by_user: bool,
}

/// The Landlock features that the kernel supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Kernel {
    /// Files, and processes of others.
    pub(crate) files: bool,
    /// Ports.
    pub(crate) network: bool,
    /// Signals.
    pub(crate) signals: bool,
}

impl Kernel {
    /// Queries the kernel without restricting anything.
    pub(crate) fn ask() -> Kernel {
        let strictly = || Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
        Kernel {
            files: strictly().handle_access(AccessFs::from_all(ABI::V1)).is_ok(),
            network: strictly().handle_access(AccessNet::ConnectTcp).is_ok(),
            signals: strictly().scope(Scope::Signal).is_ok(),
        }
    }
}

/// TCP ports that processes may connect to, on whatever machine.
#[derive(Clone, Debug)]
pub(crate) struct Ports(Arc<RulesetCreated>);

impl Ports {
    /// Allows all ports except these. Landlock has only allow rules, so every other port is listed. That takes some
    /// milliseconds and megabytes, so build it once for many processes.
    pub(crate) fn all_but(closed: &[u16]) -> Result<Ports, RulesetError> {
        let open = (1..=u16::MAX).filter(|port| !closed.contains(port));
        let ruleset = Ruleset::default()
            .set_compatibility(CompatLevel::HardRequirement)
            .handle_access(AccessNet::ConnectTcp)?
            .create()?;
        let rules = open.map(|port| Ok::<_, RulesetError>(NetPort::new(port, AccessNet::ConnectTcp)));
        Ok(Ports(Arc::new(ruleset.add_rules(rules)?)))
    }
}

/// Starts a process that is confined.
pub(crate) async fn spawn(mut command: Command, confinement: Confinement) -> io::Result<Child> {
    let (sender, started) = oneshot::channel();
    let runtime = Handle::current();
    // A thread of its own, which ends with this: it can do nothing else any more.
    std::thread::Builder::new().name("confined start".to_owned()).spawn(move || {
        let _runtime = runtime.enter();
        let child = confinement.enter().and_then(|()| command.spawn());
        // If the caller has gone, dropping the process kills it.
        drop(sender.send(child));
    })?;
    started.await.map_err(io::Error::other)?
}

impl Confinement {
    /// Restricts this thread permanently.
    fn enter(&self) -> io::Result<()> {
        // Otherwise a setuid program would gain privileges.
        rustix::thread::set_no_new_privs(true)?;
        if self.by_user {
            return Ok(());
        }
        let status = self.restrict().map_err(|error| {
            let text = format!(
                "this kernel can't isolate an app from the node's files ({error}): run the node as \
                 root, so that apps run as other users, or trust the apps (`functions_trusted`)"
            );
            io::Error::new(io::ErrorKind::Unsupported, text)
        })?;
        match status {
            RulesetStatus::NotEnforced => Err(io::Error::other("the kernel did not apply the app's sandbox")),
            RulesetStatus::PartiallyEnforced | RulesetStatus::FullyEnforced => Ok(()),
        }?;
        if !self.ports.is_empty() {
            socket_filter::apply();
        }
        for ports in &self.ports {
            ports.0.try_clone()?.restrict_self().map_err(|error| io::Error::other(error.to_string()))?;
        }
        Ok(())
    }

    fn restrict(&self) -> Result<RulesetStatus, RulesetError> {
        let all = AccessFs::from_all(WANTED);
        let read = AccessFs::from_read(WANTED);
        let ruleset = Ruleset::default()
            .set_compatibility(CompatLevel::HardRequirement)
            .handle_access(AccessFs::from_all(ABI::V1))?
            .set_compatibility(CompatLevel::BestEffort)
            .handle_access(all)?
            .scope(Scope::from_all(WANTED))?;
        let open = |paths: &[&str]| {
            paths.iter().map(PathBuf::from).filter(|path| !self.holds_kept(path)).collect::<Vec<_>>()
        };
        let (around, apart): (Vec<_>, Vec<_>) =
            self.read.iter().cloned().partition(|path| self.holds_kept(path));
        let beside: Vec<PathBuf> = around.iter().flat_map(|path| self.beside(path)).collect();
        let common = if self.is_data_closed { COMMON.map(PathBuf::from).to_vec() } else { open(&COMMON) };
        let status = ruleset
            .create()?
            .add_rules(path_beneath_rules(open(&SYSTEM), read))?
            .add_rules(path_beneath_rules(apart.iter().chain(&beside), read))?
            .add_rules(path_beneath_rules(&around, AccessFs::ReadDir))?
            .add_rules(path_beneath_rules(open(&DEVICES), all))?
            .add_rules(path_beneath_rules(common, all & !AccessFs::ReadDir))?
            .add_rules(path_beneath_rules(outside(&self.closed), all))?
            .add_rules(path_beneath_rules(&self.write, all))?
            .restrict_self()?;
        Ok(status.ruleset)
    }

    /// Whether a directory contains the node's data.
    fn holds_kept(&self, path: &Path) -> bool {
        let whole = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        whole(&self.kept).starts_with(whole(path))
    }

    /// The entries next to the node's data in a directory. An app under development has that data in its own
    /// directory. Entries that contain the data are left out.
    fn beside(&self, folder: &Path) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).filter(|path| !self.holds_kept(path)).collect()
    }
}

/// The largest directories that contain neither these directories nor the shared directories. Empty if there is
/// nothing to exclude.
fn outside(closed: &[PathBuf]) -> Vec<PathBuf> {
    let common = COMMON.iter().map(PathBuf::from);
    let whole = |path: PathBuf| path.canonicalize().unwrap_or(path);
    let kept: Vec<PathBuf> = common.chain(closed.iter().cloned()).map(whole).collect();
    let mut found = Vec::new();
    let mut folders = vec![PathBuf::from("/")];
    while let Some(folder) = folders.pop().filter(|_| !closed.is_empty()) {
        for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
            let path = entry.path();
            // A symlink's target is covered under its own path.
            if kept.contains(&path) || entry.file_type().is_ok_and(|kind| kind.is_symlink()) {
                continue;
            }
            let list =
                if kept.iter().any(|kept| kept.starts_with(&path)) { &mut folders } else { &mut found };
            list.push(path);
        }
    }
    found
}

/// The paths that an interpreter needs: its installation prefix (`PREFIX/bin/NAME`), or only the program itself.
pub(crate) fn of_program(program: &Path) -> Vec<PathBuf> {
    let installed = |path: &Path| {
        let folder = path.parent().filter(|folder| folder.ends_with("bin")).and_then(Path::parent);
        let folder = folder.filter(|folder| folder.join("lib").is_dir());
        folder.unwrap_or(path).to_owned()
    };
    let whole = program.canonicalize().ok();
    [Some(program.to_owned()), whole].into_iter().flatten().map(|path| installed(&path)).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Stdio;

    use super::*;

    /// As workers of a node that is root: its own permissions would reach too far for a test.
    fn by_nobody(program: &str) -> Command {
        let mut command = Command::new(program);
        if rustix::process::geteuid().is_root() {
            command.uid(65534).gid(65534);
        }
        command
    }

    /// The node's directories and the common directories are closed. Their siblings are open.
    #[test]
    fn outside_of_folders() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        for folder in ["data/workers", "data/other", "beside"] {
            fs::create_dir_all(root.join(folder)).unwrap();
        }
        let found = outside(&[root.join("data/workers")]);
        let holds = |path: &Path| found.iter().any(|open| path.starts_with(open));
        // Temporary folders are common ones.
        let is_common = COMMON.iter().any(|common| root.starts_with(common));
        assert_eq!((holds(&root.join("data/other")), holds(&root.join("beside"))), (!is_common, !is_common));
        assert!(holds(Path::new("/usr/bin")) && !holds(&root.join("data/workers/homes")));
        assert!(!COMMON.iter().any(|common| holds(Path::new(common))));
        assert!(outside(&[]).is_empty());
    }

    /// A process reads what it is given and writes to its home; the node's files are closed to it, although they
    /// are its own user's, and so is a shared folder that they lie in.
    #[tokio::test]
    async fn the_node_s_files_are_closed() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        for folder in ["app", "home", "around/data/kept", "around/data/keys", "around/app"] {
            fs::create_dir_all(path(folder)).unwrap();
            fs::write(path(folder).join("file"), folder).unwrap();
        }
        let read = vec![path("app"), path("around")];
        let confinement = Confinement {
            read,
            write: vec![path("home")],
            kept: path("around/data/kept"),
            ..Confinement::default()
        };
        let script = "cat app/file home/file around/app/file; echo 1 >home/new; cat around/data/keys/file; \
                      echo 2 >app/new; echo 3 >around/data/kept/new; echo end";
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script]).current_dir(root.path()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let done = spawn(command, confinement).await.unwrap().wait_with_output().await.unwrap();
        let out = String::from_utf8_lossy(&done.stdout);
        let err = String::from_utf8_lossy(&done.stderr);
        assert_eq!(out, "apphomearound/append\n", "{err}");
        assert!(path("home").join("new").exists() && !path("app").join("new").exists());
        assert!(
            !path("around/data/kept/new").exists() && err.matches("ermission denied").count() == 3,
            "{err}"
        );
        // Nor can it look into the node.
        let mut command = by_nobody("/bin/cat");
        command.arg(format!("/proc/{}/environ", std::process::id())).stdout(Stdio::piped());
        let done = spawn(command, Confinement::default()).await.unwrap().wait_with_output().await.unwrap();
        assert!(!done.status.success() && done.stdout.is_empty());
        // Only the thread that started it is restricted.
        assert_eq!(fs::read_to_string(path("around/data/keys/file")).unwrap(), "around/data/keys");
    }

    /// Two processes of one user, each confined: neither can look into the other, nor list what it has left in a common
    /// folder, and none gets more permissions from a program.
    #[tokio::test]
    async fn processes_are_apart() {
        let of = |script: String| {
            let mut command = by_nobody("/bin/sh");
            command.args(["-c", &script]).env("SECRET", "of the first");
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
            command
        };
        // It ends with its standard input.
        let mut first = spawn(of("read line".to_owned()), Confinement::default()).await.unwrap();
        let script = format!(
            "cat /proc/{}/environ; ls /tmp; grep NoNewPrivs /proc/self/status; echo x >/tmp/$$ && cat /tmp/$$ && rm /tmp/$$",
            first.id().unwrap()
        );
        let second = spawn(of(script), Confinement::default()).await.unwrap();
        let output = second.wait_with_output().await.unwrap().stdout;
        assert_eq!(String::from_utf8_lossy(&output), "NoNewPrivs:\t1\nx\n");
        drop(first.stdin.take());
        first.wait().await.unwrap();
    }

    /// Of two listeners of this test one is closed to a process.
    #[tokio::test]
    async fn ports_are_closed() {
        if !Kernel::ask().network {
            eprintln!("skipped: this kernel's Landlock can't restrict ports");
            return;
        }
        let listener = || std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let closed = listener();
        let open = listener();
        let port = |listener: &std::net::TcpListener| listener.local_addr().unwrap().port();
        let ports = vec![Ports::all_but(&[port(&closed)]).unwrap()];
        let try_connect = |listener: &std::net::TcpListener| {
            let script = format!("exec 3<>/dev/tcp/127.0.0.1/{} && echo connected", port(listener));
            let mut command = Command::new("/bin/bash");
            command.args(["-c", &script]).stdout(Stdio::piped()).stderr(Stdio::null());
            let confinement = Confinement { ports: ports.clone(), ..Confinement::default() };
            async { spawn(command, confinement).await.unwrap().wait_with_output().await.unwrap().stdout }
        };
        assert_eq!(try_connect(&open).await, b"connected\n");
        assert_eq!(try_connect(&closed).await, b"");

        let address = socket2::SockAddr::from(closed.local_addr().unwrap());
        let other_ways = std::thread::spawn(move || {
            use socket2::{Domain, Protocol, Socket, Type};
            Confinement { ports, ..Confinement::default() }.enter().unwrap();
            let multipath = Socket::new(Domain::IPV4, Type::STREAM, Some(Protocol::MPTCP));
            let plain = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
            let fast_open = plain.send_to_with_flags(b"x", &address, libc::MSG_FASTOPEN);
            [multipath.unwrap_err(), fast_open.unwrap_err()].map(|error| error.raw_os_error())
        });
        assert_eq!(other_ways.join().unwrap(), [Some(libc::EPROTONOSUPPORT); 2]);
    }
}
