//! A gateway: one AMQP connection for many devices, the schedule of their messages, and reconnecting.
//!
//! Not here: the protocol state of the connection (`session`).

use std::convert::Infallible;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use super::NODES;
use super::ledger::Ledger;
use super::observed::Observed;
use super::session::Session;
use crate::Outcome;
use crate::amqp::connection::{Access, Connection};

/// The devices of a gateway. The Azure SDKs pool up to 995.
pub const DEVICES: usize = 1000;
/// The longest pause before a gateway reconnects, in milliseconds. The pause is random.
const RECONNECT_PAUSE_MS: u64 = 1000;

/// The state that all gateways share.
pub struct Shared {
    pub nodes: Vec<Access>,
    /// The time between two messages of a device.
    pub interval: Duration,
    pub observed: Mutex<Observed>,
    pub ledger: Ledger,
}

/// The node that a device connects to first.
pub fn home_of(device: usize) -> usize {
    device / DEVICES % NODES
}

/// Keeps these devices connected until it is dropped.
pub async fn run(shared: Arc<Shared>, devices: Range<usize>) {
    let mut node = home_of(devices.start);
    let mut gateway = Gateway { shared: &shared, devices, turn: 0, due: Instant::now() };
    for attempt in gateway.devices.start / DEVICES.. {
        let Err(error) = gateway.serve(node).await;
        shared.observed.lock().refused(format!("connection to node {node}: {error}"));
        // The gateways of a lost node spread evenly over the other nodes.
        node = (node + 1 + attempt % (NODES - 1)) % NODES;
        sleep(Duration::from_millis(RandomState::new().hash_one(attempt) % RECONNECT_PAUSE_MS)).await;
    }
}

struct Gateway<'a> {
    shared: &'a Shared,
    devices: Range<usize>,
    /// The position of the device that sends next, and the time of its message.
    turn: usize,
    due: Instant,
}

impl Gateway<'_> {
    async fn serve(&mut self, node: usize) -> Outcome<Infallible> {
        let mut connection = Connection::open(&self.shared.nodes[node]).await?;
        let mut session = Session::new(self.shared, node, self.devices.clone(), connection.window);
        let step = self.shared.interval / self.devices.len() as u32;
        loop {
            connection.frames(|frame| session.on_frame(frame).map(|()| None::<()>))?;
            let now = Instant::now();
            while self.due <= now {
                session.send_telemetry(self.turn, self.due);
                self.turn = (self.turn + 1) % self.devices.len();
                self.due += step;
            }
            session.write(now, &mut connection.out)?;
            connection.flush().await?;
            let wake = session.next_login().filter(|login| *login > now).unwrap_or(self.due).min(self.due);
            tokio::select! {
                read = connection.read() => read?,
                () = sleep_until(wake) => {}
            }
        }
    }
}
