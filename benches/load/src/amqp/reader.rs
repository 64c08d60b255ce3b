//! Consumers that read what is there: a connection each, with a link for each node that it reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fleetline_amqp::performative::{Flow, Performative, Role};
use tokio::sync::Notify;

use super::connection::{Access, Connection, INCOMING_WINDOW, performative};
use crate::Outcome;

/// Deliveries that a link may get; told again when half of them came.
const CREDIT: u32 = 2_000;

/// The number of messages that all consumers have received, and the total.
pub struct Progress {
    /// Messages that are to come.
    pub wanted: u64,
    /// Messages that came.
    pub received: AtomicU64,
    /// Told when all have.
    pub done: Notify,
}

/// A consumer.
pub struct Reader {
    connection: Connection,
    by_peer: Vec<u32>,
    /// Deliveries of each link, and at how many it was last given credit.
    links: Vec<(u32, u32)>,
    /// Transfers of the session.
    transfers: u32,
}

impl Reader {
    /// Attaches to the nodes. Nothing comes before [`Reader::run`].
    ///
    /// # Errors
    /// When the server refuses.
    pub async fn open(access: &Access, nodes: &[String]) -> Outcome<Reader> {
        let mut connection = Connection::open(access).await?;
        let by_peer = connection.attach(Role::Receiver, nodes).await?.by_peer;
        Ok(Reader { connection, by_peer, links: vec![(0, 0); nodes.len()], transfers: 0 })
    }

    /// Reads until it is dropped.
    ///
    /// # Errors
    /// When the connection or a link ends.
    pub async fn run(mut self, progress: Arc<Progress>) -> Outcome<()> {
        (0..self.links.len()).for_each(|link| self.give_credit(link));
        loop {
            self.connection.flush().await?;
            self.connection.read().await?;
            let mut whole = 0;
            let mut transfers = 0;
            let links = &mut self.links;
            let by_peer = &self.by_peer;
            self.connection.frames(|frame| {
                if let (Performative::Transfer(transfer), _) = performative(frame)? {
                    transfers += 1;
                    if !transfer.more {
                        whole += 1;
                        let link = by_peer.get(transfer.handle as usize).ok_or("a delivery of no link")?;
                        links[*link as usize].0 += 1;
                    }
                }
                Outcome::Ok(None::<()>)
            })?;
            self.transfers = self.transfers.wrapping_add(transfers);
            for link in 0..self.links.len() {
                let (received, credited) = self.links[link];
                if received - credited >= CREDIT / 2 {
                    self.give_credit(link);
                }
            }
            if progress.received.fetch_add(whole, Ordering::Relaxed) + whole >= progress.wanted {
                progress.done.notify_one();
            }
        }
    }

    fn give_credit(&mut self, link: usize) {
        let received = self.links[link].0;
        self.links[link].1 = received;
        let flow = Flow {
            next_incoming_id: Some(self.transfers),
            incoming_window: INCOMING_WINDOW,
            outgoing_window: INCOMING_WINDOW,
            handle: Some(link as u32),
            delivery_count: Some(received),
            link_credit: Some(CREDIT),
            ..Flow::default()
        };
        self.connection.put(&Performative::Flow(flow), &[]);
    }
}
