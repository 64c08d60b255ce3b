//! What the servers have cost so far: CPU time and bytes written.

use crate::process::Servers;
use crate::{Outcome, disk};

#[derive(Debug, PartialEq)]
pub struct Cost {
    pub node_cpu_s: f64,
    /// The CPU time of the processes that the nodes have started.
    pub worker_cpu_s: f64,
    /// `None` if the data isn't on a block device.
    pub written_bytes: Option<f64>,
}

impl Cost {
    pub fn read(servers: &mut Servers) -> Outcome<Cost> {
        let written_bytes = disk::written_bytes(servers.root())?.map(|bytes| bytes as f64);
        let node_cpu_s = servers.own_cpu_seconds()?;
        Ok(Cost { node_cpu_s, worker_cpu_s: servers.cpu_seconds()? - node_cpu_s, written_bytes })
    }

    /// The growth since an earlier sample, divided by the messages.
    pub fn per_message(&self, before: &Cost, messages: f64) -> Cost {
        let share = |now: f64, then: f64| (now - then) / messages;
        Cost {
            node_cpu_s: share(self.node_cpu_s, before.node_cpu_s),
            worker_cpu_s: share(self.worker_cpu_s, before.worker_cpu_s),
            written_bytes: self.written_bytes.zip(before.written_bytes).map(|(now, then)| share(now, then)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_is_divided_and_unknown_bytes_are_not_zero() {
        let cost = |node_cpu_s, worker_cpu_s, written_bytes| Cost { node_cpu_s, worker_cpu_s, written_bytes };
        let before = cost(1.0, 2.0, Some(100.0));
        assert_eq!(cost(9.0, 4.0, Some(500.0)).per_message(&before, 4.0), cost(2.0, 0.5, Some(100.0)));
        assert_eq!(cost(9.0, 4.0, None).per_message(&before, 4.0).written_bytes, None);
    }
}
