//! How soon a partition takes messages again when its leader is killed or frozen, as a device sees it that is connected
//! to another node.
//!
//! Tests ask whether it happens at all; `fleetline-jepsen succession` measures it.

use std::io;
use std::time::{Duration, Instant};

use crate::{ClusterOptions, Device, DeviceLink, Layout, LocalCluster};

/// Longer than anything takes here.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// A fault that hits a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderFault {
    /// SIGKILL: its sockets close.
    Killed,
    /// SIGSTOP: it only falls silent.
    Frozen,
}

/// Three nodes, one partition, and a device whose messages go there.
#[derive(Debug)]
pub struct Succession {
    cluster: LocalCluster,
    device: Device,
}

impl Succession {
    /// Starts them.
    ///
    /// # Errors
    /// When a node doesn't start, or the device can't be made.
    pub fn start(layout: Layout) -> io::Result<Succession> {
        let mut cluster = LocalCluster::start_at(&ClusterOptions { nodes: 3, partitions: 1 }, layout)?;
        cluster.write_endpoints()?;
        let device = Device::create(&cluster, "d")?;
        cluster.wait_replicated(3)?;
        Ok(Succession { cluster, device })
    }

    /// The place of the partition's leader.
    fn leader(&mut self) -> io::Result<usize> {
        loop {
            self.cluster.wait_status(|status| leader_of(status).is_some())?;
            let status = self.cluster.fleetline(&["cluster", "status", "--json"]).unwrap_or_default();
            let status = serde_json::from_str(&status).unwrap_or_default();
            if let Some(place) = leader_of(&status).and_then(|id| self.cluster.place_of(id)) {
                return Ok(place);
            }
        }
    }

    /// Lets it happen to the leader while the device sends; gives the longest time between two acknowledgements. The
    /// leader that was is back when this returns.
    ///
    /// # Errors
    /// When a node ends by itself, or the device loses its connection.
    pub fn strike(&mut self, fault: LeaderFault) -> io::Result<Duration> {
        let leader = self.leader()?;
        let gateway = self.cluster.node((leader + 1) % 3).addresses();
        let mut link = self.device.connect(gateway, STEP_TIMEOUT)?;
        send_for(&mut link, Duration::from_millis(200))?;
        let struck = Instant::now();
        match fault {
            LeaderFault::Killed => self.cluster.node(leader).kill()?,
            LeaderFault::Frozen => self.cluster.node(leader).pause()?,
        }
        link.publish("x")?;
        let first = struck.elapsed();
        // The new leader doesn't lose it again at once.
        let longest = first.max(send_for(&mut link, Duration::from_secs(1))?);
        match fault {
            LeaderFault::Killed => self.cluster.node(leader).start(&[])?,
            LeaderFault::Frozen => self.cluster.node(leader).resume()?,
        }
        self.cluster.node(leader).wait_ready()?;
        self.cluster.wait_replicated(3)?;
        Ok(longest)
    }
}

fn leader_of(status: &serde_json::Value) -> Option<u64> {
    status["partitions"][0]["leader"].as_u64()
}

/// Sends for so long, one message after the other; gives the longest time that one took.
fn send_for(link: &mut DeviceLink, time: Duration) -> io::Result<Duration> {
    let begun = Instant::now();
    let mut longest = Duration::ZERO;
    while begun.elapsed() < time {
        let sent = Instant::now();
        link.publish("x")?;
        longest = longest.max(sent.elapsed());
    }
    Ok(longest)
}
