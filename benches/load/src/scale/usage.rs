//! The CPU time, memory and disk space that the nodes have used. The difference of two samples is the cost of a phase.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;

use crate::Outcome;
use crate::process::Servers;
use crate::report::round;

/// The nodes are idle when they use less than this CPU time in [`IDLE_PERIOD`].
const IDLE_CPU_SECONDS: f64 = 1.0;
const IDLE_PERIOD: Duration = Duration::from_secs(2);
/// The sample is taken after this many periods even if the nodes are busy.
const IDLE_PERIODS_MAX: usize = 15;

#[derive(Clone)]
pub struct Usage {
    /// The sum over all nodes.
    pub cpu_seconds: f64,
    /// The anonymous resident memory of each node.
    pub mib: Vec<u64>,
    /// The files of the first node, which has one replica of every partition.
    pub log_bytes: u64,
    pub state_bytes: u64,
}

impl Usage {
    pub fn now(servers: &mut Servers) -> Outcome<Usage> {
        Ok(Usage {
            cpu_seconds: servers.cpu_seconds()?,
            mib: servers.anonymous_mib()?,
            log_bytes: bytes_in(&servers.root().join("n0/log"))?,
            state_bytes: bytes_in(&servers.root().join("n0/state"))?,
        })
    }

    /// Waits for the background work of a phase, such as events and compactions, so that it counts for that phase.
    pub async fn when_idle(servers: &mut Servers) -> Outcome<Usage> {
        for _ in 0..IDLE_PERIODS_MAX {
            let before = servers.cpu_seconds()?;
            sleep(IDLE_PERIOD).await;
            if servers.cpu_seconds()? - before < IDLE_CPU_SECONDS {
                break;
            }
        }
        Usage::now(servers)
    }

    /// The growth since an earlier sample, divided by the devices or messages that caused it.
    pub fn cost_since(&self, before: &Usage, count: usize) -> Cost {
        let each = |of: fn(&Usage) -> f64| round((of(self) - of(before)) / count.max(1) as f64);
        Cost {
            cpu_ms: each(|usage| usage.cpu_seconds * 1000.0),
            kib: each(|usage| usage.mib.iter().sum::<u64>() as f64 * 1024.0),
            log_bytes: each(|usage| usage.log_bytes as f64),
            state_bytes: each(|usage| usage.state_bytes as f64),
        }
    }
}

/// The cost of one device or message: CPU time and memory on all nodes, and disk space on one replica.
#[derive(serde::Serialize)]
pub struct Cost {
    cpu_ms: f64,
    pub kib: f64,
    log_bytes: f64,
    state_bytes: f64,
}

fn bytes_in(path: &Path) -> std::io::Result<u64> {
    let metadata = path.metadata()?;
    if !metadata.is_dir() {
        return Ok(metadata.len());
    }
    let mut bytes = 0;
    for entry in path.read_dir()? {
        match bytes_in(&entry?.path()) {
            // The node has just deleted the file.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            found => bytes += found?,
        }
    }
    Ok(bytes)
}
