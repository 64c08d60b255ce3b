//! A gateway: one AMQP connection for many devices, the schedule of their messages, and reconnecting.
//!
//! Not here: the protocol state of the connection (`session`).

use std::convert::Infallible;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use fleetline_amqp::frame::{FrameType, begin_frame, finish_frame};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use super::NODES;
use super::backoff::Backoff;
use super::ledger::Ledger;
use super::observed::Observed;
use super::session::Session;
use crate::Outcome;
use crate::amqp::connection::{Access, Connection};

/// A gateway notices [`Shared::sending_from`] within this time.
pub const START_NOTICE: Duration = Duration::from_secs(2);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(120);

/// The state that all gateways share.
pub struct Shared {
    pub nodes: Vec<Access>,
    /// The time between two messages of a device.
    pub interval: Duration,
    pub devices: usize,
    /// The devices of each gateway.
    pub gateway_devices: usize,
    /// When the devices start to send.
    pub sending_from: OnceLock<Instant>,
    /// Once this is set, the gateways neither send nor read, but stay connected.
    pub stopped: OnceLock<()>,
    pub observed: Mutex<Observed>,
    pub ledger: Ledger,
}

impl Shared {
    /// The node that a device connects to first.
    pub fn home_of(&self, device: usize) -> usize {
        device / self.gateway_devices % NODES
    }
}

/// Keeps these devices connected until it is dropped.
pub async fn run(shared: Arc<Shared>, devices: Range<usize>) {
    let mut node = shared.home_of(devices.start);
    let mut gateway = Gateway { shared: &shared, devices, turns: 0, backoff: Backoff::default() };
    for attempt in gateway.devices.start / shared.gateway_devices..=usize::MAX {
        let Err(error) = gateway.serve(node).await;
        shared.observed.lock().refused(format!("connection to node {node}: {error}"));
        // The gateways of a lost node spread evenly over the other nodes.
        node = (node + 1 + attempt % (NODES - 1)) % NODES;
        sleep(gateway.backoff.pause()).await;
    }
}

struct Gateway<'a> {
    shared: &'a Shared,
    devices: Range<usize>,
    /// The number of messages that were due so far. The devices take turns.
    turns: u32,
    backoff: Backoff,
}

impl Gateway<'_> {
    /// When the next message is due. The messages of all gateways are spread evenly over time.
    fn due(&self) -> Option<Instant> {
        let step = self.shared.interval / self.devices.len() as u32;
        let offset = step * self.devices.start as u32 / self.shared.devices as u32;
        Some(*self.shared.sending_from.get()? + offset + step * self.turns)
    }

    async fn serve(&mut self, node: usize) -> Outcome<Infallible> {
        let mut connection = Connection::open(&self.shared.nodes[node]).await?;
        self.backoff = Backoff::default();
        let mut session = Session::new(self.shared, node, self.devices.clone(), connection.window);
        let mut heartbeat = Instant::now() + HEARTBEAT_INTERVAL;
        let mut timer = std::pin::pin!(sleep_until(heartbeat));
        loop {
            if self.shared.stopped.get().is_some() {
                return std::future::pending().await;
            }
            connection.frames(|frame| session.on_frame(frame).map(|()| None::<()>))?;
            let now = Instant::now();
            while let Some(due) = self.due().filter(|due| *due <= now) {
                session.send_telemetry(self.turns as usize % self.devices.len(), due);
                self.turns += 1;
            }
            if heartbeat <= now {
                heartbeat = now + HEARTBEAT_INTERVAL;
                let start = begin_frame(&mut connection.out, FrameType::Amqp, 0);
                finish_frame(&mut connection.out, start);
            }
            session.write(now, &mut connection.out)?;
            connection.flush().await?;
            let due = self.due().unwrap_or(now + START_NOTICE);
            let wake = session.next_login().filter(|login| *login > now).unwrap_or(due).min(due);
            timer.as_mut().reset(wake);
            tokio::select! {
                biased;
                read = connection.read() => read?,
                () = &mut timer => {}
            }
        }
    }
}
