//! Limits the connections of a node, in total and per client address.
//!
//! All listeners share one [`ConnectionLimits`], and ask it before they read a byte. A connection holds its permit as long as its
//! socket lives, also after an upgrade to WebSocket. An IPv6 /64 counts as one address. Loopback is exempt from the limit per
//! address, because local proxies and tests use it.
//!
//! Behind a trusted load balancer, the address that the balancer reports counts (`proxy_protocol`).

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use fleetline_access::networks::{Networks, network_of};
use metrics::Gauge;
use parking_lot::Mutex;

/// The connection limits of a node, and the current counts.
#[derive(Debug)]
pub struct ConnectionLimits {
    max: usize,
    per_address_max: usize,
    pub(super) proxies: Networks,
    admits_only_http: AtomicBool,
    taken: Mutex<Taken>,
    count: Gauge,
    most: Gauge,
}

#[derive(Debug, Default)]
struct Taken {
    all: usize,
    by_network: HashMap<IpAddr, usize>,
    /// The number of networks for each count of connections.
    networks: HashMap<usize, usize>,
    /// The highest count of any network.
    most: usize,
}

/// The right to one connection. Dropping it frees the connection.
#[derive(Debug)]
pub(super) struct Permit {
    of: Arc<ConnectionLimits>,
    network: Option<IpAddr>,
}

impl ConnectionLimits {
    /// Allows `max` connections, and `per_address_max` from one address.
    pub fn new(max: usize, per_address_max: usize, proxies: Networks) -> Arc<ConnectionLimits> {
        if max < usize::MAX {
            metrics::gauge!("fleetline_front_connections_max").set(max as f64);
            metrics::gauge!("fleetline_front_address_connections_max").set(per_address_max as f64);
        }
        let count = metrics::gauge!("fleetline_front_connections");
        let most = metrics::gauge!("fleetline_front_address_connections");
        let (admits_only_http, taken) = Default::default();
        Arc::new(ConnectionLimits { max, per_address_max, proxies, admits_only_http, taken, count, most })
    }

    /// Sets whether new connections are refused on all listeners except HTTP, over which the hub is administered.
    pub fn admit_only_http(&self, is_on: bool) {
        self.admits_only_http.store(is_on, Ordering::Relaxed);
    }

    /// Whether the listener with this name refuses all connections now.
    pub(super) fn refuses_all(&self, listener: &str) -> bool {
        self.admits_only_http.load(Ordering::Relaxed) && !listener.starts_with("http")
    }

    /// Takes a permit for a client. The error is the metric's reason.
    pub(super) fn take(self: &Arc<Self>, address: IpAddr) -> Result<Permit, &'static str> {
        if address.to_canonical().is_loopback() {
            self.take_for(None)
        } else {
            self.take_for(Some(network_of(address)))
        }
    }

    /// Takes a permit that counts for no address.
    pub(super) fn take_any(self: &Arc<Self>) -> Result<Permit, &'static str> {
        self.take_for(None)
    }

    /// Whether more than half are taken.
    pub(super) fn is_crowded(&self) -> bool {
        self.taken.lock().all > self.max / 2
    }

    fn take_for(self: &Arc<Self>, network: Option<IpAddr>) -> Result<Permit, &'static str> {
        let mut taken = self.taken.lock();
        if taken.all >= self.max {
            return Err("connections_max");
        }
        if let Some(network) = network {
            let has = taken.by_network.get(&network).copied().unwrap_or(0);
            if has >= self.per_address_max {
                return Err("address_connections_max");
            }
            taken.change(network, has, has + 1);
            self.most.set(taken.most as f64);
        }
        taken.all += 1;
        self.count.set(taken.all as f64);
        Ok(Permit { of: self.clone(), network })
    }
}

impl Taken {
    /// Changes a network's count by one, from `has` to `now`.
    fn change(&mut self, network: IpAddr, has: usize, now: usize) {
        match now {
            0 => drop(self.by_network.remove(&network)),
            now => drop(self.by_network.insert(network, now)),
        }
        if now > 0 {
            *self.networks.entry(now).or_default() += 1;
        }
        if let Some(count) = self.networks.get_mut(&has) {
            *count -= 1;
            if *count == 0 {
                self.networks.remove(&has);
            }
        }
        // If the only network with the highest count loses a connection, the highest count falls by one.
        if now > self.most || (has == self.most && !self.networks.contains_key(&has)) {
            self.most = now;
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut taken = self.of.taken.lock();
        taken.all -= 1;
        self.of.count.set(taken.all as f64);
        if let Some(network) = self.network {
            let has = taken.by_network.get(&network).copied().unwrap_or(1);
            taken.change(network, has, has - 1);
            self.of.most.set(taken.most as f64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An address can't take all permits, an IPv6 prefix counts as one address, and a dropped permit is free again.
    #[test]
    fn shares() {
        let limits = ConnectionLimits::new(5, 2, Networks::default());
        let take = |address: &str| limits.take(address.parse().unwrap());
        let one = [take("2001:db8::1").unwrap(), take("2001:db8::2").unwrap()];
        assert_eq!(take("2001:db8::ffff").unwrap_err(), "address_connections_max");
        let other = take("10.0.0.1").unwrap();
        assert_eq!(limits.taken.lock().most, 2);
        let local = [take("127.0.0.1").unwrap(), take("::1").unwrap()];
        assert_eq!(take("10.0.0.2").unwrap_err(), "connections_max");
        drop(local);
        let same = take("10.0.0.1").unwrap();
        assert_eq!(take("::ffff:10.0.0.1").unwrap_err(), "address_connections_max");
        drop(one);
        assert_eq!(limits.taken.lock().most, 2);
        drop(other);
        assert_eq!(limits.taken.lock().most, 1);
        drop(same);
        let taken = limits.taken.lock();
        assert_eq!((taken.all, taken.most), (0, 0));
        assert!(taken.by_network.is_empty() && taken.networks.is_empty());
    }
}
