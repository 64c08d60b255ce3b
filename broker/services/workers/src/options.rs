//! The options and limits of workers, with their reasons.

use std::path::{Path, PathBuf};
use std::time::Duration;

/// How workers run on this node.
#[derive(Debug, Clone)]
pub struct Options {
    /// Folder for launchers and the workers' homes. Made when missing; its content is this crate's.
    pub scratch: PathBuf,
    /// The Python interpreter; its packages are `azure-functions`, `grpcio` and `protobuf`.
    pub python: PathBuf,
    /// The Node executable: a path, or a name that is looked up in `PATH`.
    pub node: PathBuf,
    /// The `node_modules` with `@azure/functions` and `@grpc/grpc-js`.
    pub node_modules: PathBuf,
    /// User that workers run as.
    pub run_as: RunAs,
    /// Bytes of memory that one worker process, with what it has started, may hold. Default 1.5 GiB, as
    /// in the original's consumption plan. Too low: apps with large libraries are ended; too high: one
    /// app can take the node's memory. It is lowered to fit the memory limit of the node's control group.
    pub memory: u64,
    /// Bytes that the files of one worker process may take, in its home and, where its user is its own, in common
    /// folders for temporary files. Default 2 GiB. Too low: apps that unpack much are ended; too high: apps fill the disk
    /// that the log needs.
    pub disk: u64,
    /// Files and folders there. Default 100,000.
    pub disk_files: u64,
    /// The bytes to keep free on the disk of the homes. Below that, the worker that uses the most space is killed, if
    /// that helps. Default 512 MiB, which protects the log's reserve.
    pub disk_free: u64,
    /// Invocations that one process has at a time. Default 256, which is what the engine sends at most. The
    /// stacks of as many threads fit into the process's data limit. Further ones are `NotSent`.
    pub in_flight: usize,
    /// Bytes of one message between node and worker. Default 64 MiB. A larger invocation is refused, a
    /// larger result is a failure of its invocation.
    pub message_bytes: usize,
    /// The maximum bytes of a log line. The rest is truncated. Default 16 KiB.
    pub line_bytes: usize,
    /// Log lines a second that an app's workers together may write, over five seconds; further ones are
    /// dropped and counted. Default 2000.
    pub lines_per_second: u32,
    /// Time limits of starting and ending.
    pub limits: Limits,
    /// The restart policy for processes that exit by themselves.
    pub restarts: Restarts,
    /// The version that workers are told the host has. Libraries compare it.
    pub host_version: String,
}

impl Options {
    /// Options for what `broker/services/workers/setup.sh PREFIX` has made.
    #[must_use]
    pub fn of_prefix(scratch: &Path, prefix: &Path) -> Self {
        Self {
            scratch: scratch.to_owned(),
            python: prefix.join("python/bin/python"),
            node: PathBuf::from("node"),
            node_modules: prefix.join("node/node_modules"),
            run_as: RunAs::Auto,
            memory: 3 << 29,
            disk: 2 << 30,
            disk_files: 100_000,
            disk_free: 512 << 20,
            in_flight: 256,
            message_bytes: 64 << 20,
            line_bytes: 16 << 10,
            lines_per_second: 2000,
            limits: Limits::default(),
            restarts: Restarts::default(),
            host_version: "4.1037.0".to_owned(),
        }
    }
}

/// User that workers run as. An app that can't be kept away from the node's files doesn't start, but for `Node`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunAs {
    /// A user of its own for each app, or `nobody`, when the node is root, else as `Confined`.
    Auto,
    /// The node's own user, held by the kernel to what the app needs (Landlock).
    Confined,
    /// The node's own user without a sandbox, for trusted apps.
    Node,
    /// This user and group.
    User {
        /// User id.
        uid: u32,
        /// Group id.
        gid: u32,
    },
}

/// Time limits of starting and ending a process.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The time limit from a process's start to its handshake. Default 60 s.
    pub start: Duration,
    /// The time limit of the initialization, during which Node and Python's packages import the app. Default 2 min,
    /// which Azure allows for Node. Azure's 10 s for Python is too short to import a large library from a cold disk.
    pub init: Duration,
    /// The time limit for listing the functions, and again for loading them. Default 60 s.
    pub load: Duration,
    /// How long a process may take to end when it is told to, or to answer a status request. Default 5 s.
    pub terminate: Duration,
    /// Between the starts of an app's processes after the first. Default 10 s.
    pub between: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            start: Duration::from_secs(60),
            init: Duration::from_secs(120),
            load: Duration::from_secs(60),
            terminate: Duration::from_secs(5),
            between: Duration::from_secs(10),
        }
    }
}

/// The restart policy for processes that exit by themselves.
#[derive(Debug, Clone, Copy)]
pub struct Restarts {
    /// Failures in `window` after which the app is given up, for each of its processes. Default 3.
    pub failures: u32,
    /// How long a failure counts. Default 30 min.
    pub window: Duration,
    /// The wait before a process is replaced that has asked for it. A failed process is replaced at once. Default 500 ms.
    pub first_wait: Duration,
    /// Has no effect. The engine delays the next start of an app that doesn't start.
    pub longest_wait: Duration,
}

impl Default for Restarts {
    fn default() -> Self {
        Self {
            failures: 3,
            window: Duration::from_secs(30 * 60),
            first_wait: Duration::from_millis(500),
            longest_wait: Duration::from_secs(60),
        }
    }
}

/// The maximum number of processes per app, regardless of `FUNCTIONS_WORKER_PROCESS_COUNT`.
pub const MOST_PROCESSES: usize = 10;
/// The maximum number of functions per app. Azure has no limit, but a larger app is a mistake.
pub(crate) const MOST_FUNCTIONS: usize = 1000;
/// Bytes of one `function.json`.
pub(crate) const LONGEST_FUNCTION_JSON: u64 = 1 << 20;
/// The maximum number of processes and threads of the workers' user. It allows ten processes with a thousand threads
/// each, and stops a fork bomb.
pub(crate) const MOST_THREADS: u64 = 12_000;
/// The maximum number of connections to the gRPC server. Each worker needs one connection.
pub(crate) const MOST_CONNECTIONS: usize = 256;
/// Room that a message's frame takes beside the values in it.
pub(crate) const MESSAGE_MARGIN: usize = 4096;
