//! One connection that sends for many devices: a link for each, which take turns.
//!
//! Invariants:
//! 1. Nothing is sent without credit of its link and room in the session.
//! 2. Latency counts from the intended time, as in `mqtt/link`, whose paces are used.
//! 3. A phase ends with nothing in flight, or after [`DRAIN`] with the rest counted as errors.

use fleetline_amqp::DeliveryState;
use fleetline_amqp::performative::{Flow, Performative, Role, Transfer};
use tokio::time::{Instant, sleep_until};

use super::connection::{Access, Connection, message, performative};
use crate::Outcome;
use crate::load::{DRAIN, Tally};
use crate::mqtt::link::Pace;

/// Deliveries that may be in flight in the open loop.
const SLOTS: usize = 8 * 1024;
/// Bytes that are put together for one write.
const WRITE_BYTES: usize = 64 * 1024;

/// The credit that the peer has granted on a link.
#[derive(Clone, Copy, Default)]
struct Link {
    sent: u32,
    /// Deliveries that may be sent, counted from the first.
    until: u32,
}

/// See the module's header.
pub struct Sender {
    connection: Connection,
    links: Vec<Link>,
    by_peer: Vec<u32>,
    /// Link of the next delivery.
    turn: usize,
    /// Number of the next delivery, which is one transfer.
    next: u32,
    /// Transfers that the session takes, counted from the first.
    until: u32,
    /// When each in flight should have been sent, by its number.
    slots: Vec<Option<Instant>>,
    /// invariant: how many slots are taken.
    in_flight: usize,
    payload: Vec<u8>,
}

impl Sender {
    /// Attaches a link to each of the nodes, which gets messages of that many bytes.
    ///
    /// # Errors
    /// When the server refuses.
    pub async fn open(access: &Access, nodes: &[String], bytes: usize) -> Outcome<Sender> {
        let mut connection = Connection::open(access).await?;
        let attached = connection.attach(Role::Sender, nodes).await?;
        let mut sender = Sender {
            until: connection.window,
            connection,
            links: vec![Link::default(); nodes.len()],
            by_peer: attached.by_peer,
            turn: 0,
            next: 0,
            slots: vec![None; SLOTS],
            in_flight: 0,
            payload: message(bytes),
        };
        attached.flows.iter().for_each(|flow| sender.on_flow(flow));
        Ok(sender)
    }

    /// One phase.
    ///
    /// # Errors
    /// When the connection or a link ends.
    pub async fn run(&mut self, pace: Pace) -> Outcome<Tally> {
        let mut tally = Tally::new()?;
        let mut number = 0;
        let give_up = pace.end() + DRAIN;
        loop {
            let now = Instant::now();
            let next = self.put_due(&pace, &mut number, now);
            if now >= give_up {
                tally.unanswered(self.in_flight as u64 + pace.missed(number));
                (self.slots, self.in_flight) = (vec![None; SLOTS], 0);
                return Ok(tally);
            }
            if self.in_flight == 0 && next.is_none() && now >= pace.end() {
                return Ok(tally);
            }
            let has_more = self.connection.out.len() > WRITE_BYTES;
            self.connection.flush().await?;
            let wake = pace.wake_at(next, now);
            tokio::select! {
                biased;
                read = self.connection.read() => {
                    read?;
                    self.take(&mut tally)?;
                }
                () = std::future::ready(()), if has_more => {}
                () = sleep_until(wake) => {}
            }
        }
    }

    /// Puts what is due and has room; gives when the next will be.
    fn put_due(&mut self, pace: &Pace, number: &mut u64, now: Instant) -> Option<Instant> {
        loop {
            let intended = pace.intended(*number, self.in_flight, now)?;
            let link = &mut self.links[self.turn];
            let slot = &mut self.slots[self.next as usize % SLOTS];
            let is_blocked = link.sent == link.until || self.next == self.until || slot.is_some();
            if intended > now || is_blocked || self.connection.out.len() > WRITE_BYTES {
                return Some(intended);
            }
            *slot = Some(intended);
            link.sent = link.sent.wrapping_add(1);
            let transfer = Transfer {
                handle: self.turn as u32,
                delivery_id: Some(self.next),
                delivery_tag: Some(&self.next.to_be_bytes()),
                message_format: Some(0),
                settled: Some(false),
                ..Transfer::default()
            };
            self.connection.put(&Performative::Transfer(transfer), &self.payload);
            self.in_flight += 1;
            self.next = self.next.wrapping_add(1);
            self.turn = (self.turn + 1) % self.links.len();
            *number += 1;
        }
    }

    fn take(&mut self, tally: &mut Tally) -> Outcome<()> {
        let now = Instant::now();
        let slots = &mut self.slots;
        let in_flight = &mut self.in_flight;
        let mut flows = Vec::new();
        self.connection.frames(|frame| {
            match performative(frame)?.0 {
                Performative::Flow(flow) => flows.push(flow),
                Performative::Disposition(disposition) => {
                    let first = disposition.first;
                    let last = disposition.last.unwrap_or(disposition.first);
                    if !matches!(disposition.state, Some(DeliveryState::Accepted)) {
                        return Err(format!("deliveries were not accepted: {:?}", disposition.state).into());
                    }
                    // A range is never longer than what can be open.
                    for id in (0..SLOTS as u32).map(|step| first.wrapping_add(step)) {
                        if let Some(intended) = slots[id as usize % SLOTS].take() {
                            *in_flight -= 1;
                            tally.acknowledged(now - intended);
                        }
                        if id == last {
                            break;
                        }
                    }
                }
                _ => {}
            }
            Outcome::Ok(None::<()>)
        })?;
        flows.iter().for_each(|flow| self.on_flow(flow));
        Ok(())
    }

    /// Room is what the peer takes from the point that it had reached (2.5.6, 2.6.7).
    fn on_flow(&mut self, flow: &Flow) {
        self.until = flow.next_incoming_id.unwrap_or(0).wrapping_add(flow.incoming_window);
        let ours = flow.handle.and_then(|theirs| self.by_peer.get(theirs as usize));
        if let (Some(ours), Some(credit)) = (ours, flow.link_credit) {
            let reached = flow.delivery_count.unwrap_or(0);
            self.links[*ours as usize].until = reached.wrapping_add(credit);
        }
    }
}
