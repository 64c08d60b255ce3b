//! Limits the number of concurrent TLS handshakes of a listener.
//!
//! At the limit, the oldest handshake of the address with the most handshakes is dropped, once it is older than
//! [`MIN_HANDSHAKE_TIME`]. A real client needs a few round trips, so an older handshake is probably stalling on purpose. Until
//! then the new connection waits. When all devices reconnect at once, dropping handshakes that only wait for our CPU would make
//! them retry.
//!
//! An address with more than half of all handshakes loses one at once to any other address, so it can only delay itself.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use metrics::Gauge;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep};

/// The time that every handshake gets: a few round trips around the world.
const MIN_HANDSHAKE_TIME: Duration = Duration::from_secs(1);

/// Handshakes of one listener.
#[derive(Debug)]
pub(super) struct Handshakes {
    max: usize,
    open: Mutex<Open>,
    /// The queue of waiting connections. Only the first checks for room.
    turn: tokio::sync::Mutex<()>,
    /// Notified when a handshake ends.
    ended: Notify,
    count: Gauge,
}

#[derive(Debug, Default)]
struct Open {
    next: u64,
    /// Oldest first. Dropping a sender cancels its handshake.
    stay: BTreeMap<u64, (Instant, IpAddr, oneshot::Sender<()>)>,
    by_network: HashMap<IpAddr, usize>,
}

impl Open {
    /// The network with the most handshakes, and their number.
    fn loudest(&self) -> Option<(IpAddr, usize)> {
        self.by_network.iter().max_by_key(|(_, count)| **count).map(|(network, count)| (*network, *count))
    }

    fn remove(&mut self, number: u64) {
        let Some((_, network, _)) = self.stay.remove(&number) else { return };
        if let Some(count) = self.by_network.get_mut(&network) {
            *count -= 1;
            if *count == 0 {
                self.by_network.remove(&network);
            }
        }
    }
}

/// A handshake that counts as long as this lives.
#[derive(Debug)]
pub(super) struct Handshake {
    of: Arc<Handshakes>,
    number: u64,
    stay: oneshot::Receiver<()>,
}

impl Handshakes {
    /// At most `max` at a time.
    pub(super) fn new(front: &'static str, max: usize) -> Arc<Handshakes> {
        metrics::gauge!("fleetline_front_handshakes_max", "front" => front).set(max as f64);
        let count = metrics::gauge!("fleetline_front_handshakes", "front" => front);
        let turn = tokio::sync::Mutex::default();
        Arc::new(Handshakes { max, open: Mutex::default(), turn, ended: Notify::new(), count })
    }

    /// Whether more than half of the allowed handshakes are open.
    pub(super) fn is_crowded(&self) -> bool {
        self.open.lock().stay.len() > self.max / 2
    }

    /// Begins a handshake. At the limit it cancels the oldest, or waits until the oldest may be cancelled.
    pub(super) async fn begin(self: &Arc<Self>, network: IpAddr) -> Handshake {
        if let Ok(begun) = self.try_begin(network) {
            return begun;
        }
        let _turn = self.turn.lock().await;
        loop {
            match self.try_begin(network) {
                Ok(begun) => return begun,
                // One that ends before this waits leaves a permit: nothing is missed.
                Err(wait) => tokio::select! {
                    () = self.ended.notified() => {}
                    () = sleep(wait) => {}
                },
            }
        }
    }

    /// The error is the time until the oldest handshake may be cancelled.
    fn try_begin(self: &Arc<Self>, network: IpAddr) -> Result<Handshake, Duration> {
        let (sender, stay) = oneshot::channel();
        let now = Instant::now();
        let mut open = self.open.lock();
        while open.stay.len() >= self.max.max(1) {
            let Some((loudest, has)) = open.loudest() else { break };
            let oldest = open.stay.iter().find(|(_, (_, network, _))| *network == loudest);
            let Some((&number, (begun, ..))) = oldest else { break };
            let age = now.duration_since(*begun);
            let takes_too_many = network != loudest && 2 * has > self.max;
            if age < MIN_HANDSHAKE_TIME && !takes_too_many {
                return Err(MIN_HANDSHAKE_TIME - age);
            }
            open.remove(number);
        }
        let number = open.next;
        open.next += 1;
        open.stay.insert(number, (now, network, sender));
        *open.by_network.entry(network).or_default() += 1;
        self.count.set(open.stay.len() as f64);
        drop(open);
        Ok(Handshake { of: self.clone(), number, stay })
    }
}

impl Handshake {
    /// Resolves when this handshake is cancelled.
    pub(super) async fn dropped(&mut self) {
        // Nothing is ever sent: its end of the channel is gone.
        drop((&mut self.stay).await);
    }
}

impl Drop for Handshake {
    fn drop(&mut self) {
        let mut open = self.of.open.lock();
        open.remove(self.number);
        self.of.count.set(open.stay.len() as f64);
        drop(open);
        self.of.ended.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));
    const OTHER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 2));

    fn is_dropped(handshake: &mut Handshake) -> bool {
        matches!(handshake.stay.try_recv(), Err(oneshot::error::TryRecvError::Closed))
    }

    /// The oldest unfinished handshake is cancelled, and only beyond the limit.
    #[tokio::test(start_paused = true)]
    async fn the_oldest_gives_way() {
        let handshakes = Handshakes::new("test", 2);
        let [mut first, second] = [handshakes.begin(ONE).await, handshakes.begin(ONE).await];
        assert!(!is_dropped(&mut first));
        drop(second);
        let mut third = handshakes.begin(ONE).await;
        assert!(!is_dropped(&mut first) && !is_dropped(&mut third));
        tokio::time::advance(MIN_HANDSHAKE_TIME).await;
        let mut fourth = handshakes.begin(ONE).await;
        assert!(is_dropped(&mut first) && !is_dropped(&mut third) && !is_dropped(&mut fourth));
        // A cancelled handshake no longer counts, even before its task has noticed.
        drop(first);
        let mut fifth = handshakes.begin(ONE).await;
        assert!(is_dropped(&mut third) && !is_dropped(&mut fourth) && !is_dropped(&mut fifth));
        drop((third, fourth, fifth));
        assert!(handshakes.open.lock().stay.is_empty());
    }

    /// No handshake is cancelled before its minimum time. A finished handshake makes room for the next.
    #[tokio::test(start_paused = true)]
    async fn nobody_gives_way_at_once() {
        let handshakes = Handshakes::new("test", 1);
        let mut first = handshakes.begin(ONE).await;
        let start = Instant::now();
        assert!(handshakes.try_begin(ONE).is_err());
        let (second, ()) = tokio::join!(handshakes.begin(ONE), async {
            tokio::time::advance(MIN_HANDSHAKE_TIME / 4).await;
            assert!(!is_dropped(&mut first));
            drop(first);
        });
        assert_eq!(start.elapsed(), MIN_HANDSHAKE_TIME / 4);
        let _second = second;
        let _third = handshakes.begin(ONE).await;
        assert!(start.elapsed() >= MIN_HANDSHAKE_TIME + MIN_HANDSHAKE_TIME / 4);
    }

    /// An address with more than half of the handshakes yields to other addresses at once, and waits for itself.
    #[tokio::test(start_paused = true)]
    async fn the_loudest_gives_way_to_others() {
        let handshakes = Handshakes::new("test", 4);
        let start = Instant::now();
        let mut quiet = handshakes.begin(OTHER).await;
        let mut loud = Vec::new();
        for _ in 0..3 {
            loud.push(handshakes.begin(ONE).await);
        }
        assert!(handshakes.try_begin(ONE).is_err());
        let _second = handshakes.begin(OTHER).await;
        assert!(is_dropped(&mut loud[0]) && !is_dropped(&mut loud[1]) && start.elapsed().is_zero());
        // Half each: nobody has too many.
        assert!(handshakes.try_begin(OTHER).is_err() && handshakes.try_begin(ONE).is_err());
        tokio::time::advance(MIN_HANDSHAKE_TIME).await;
        drop(loud.remove(0));
        let _third = handshakes.begin(ONE).await;
        assert!(!is_dropped(&mut quiet) || !is_dropped(&mut loud[0]));
    }
}
