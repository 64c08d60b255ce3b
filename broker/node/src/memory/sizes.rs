//! Derives the size of every cache, queue and window from the memory limit.
//! `docs/reference/deployment.md#sizes-that-follow-the-memory-limit` lists the results.
//!
//! A size is a fraction of the limit, and never more than its default. Only the state store's cache and memtables grow further,
//! with a limit above 4 GiB. The fractions add up to more than the limit, because no workload fills everything. `pressure` handles
//! the rest. After a change, run `packaging/prove/memory.py`.
//!
//! Invariants:
//! 1. Without a limit, every size is its default.
//! 2. No size limits a message or affects what a replica stores, so the nodes of a cluster may have different limits.

use fleetline_amqp_frontend::AmqpLimits;
use fleetline_config::{Given, NodeConfig};
use fleetline_hub::memory_pool::MemoryPool;
use fleetline_mqtt_frontend::MqttLimits;
use fleetline_native_frontend::limits::QuicLimits;
use fleetline_raft_group::GroupConfig;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// A node refuses to start with less. With the smallest sizes, a burst takes over 110 MiB besides the program's code.
pub(super) const LIMIT_MIN: u64 = 192 * MIB;
/// A node warns if it has less.
pub(super) const LIMIT_RECOMMENDED: u64 = 256 * MIB;
/// The part of the limit that is not available for connections.
const BASE_BYTES: u64 = 160 * MIB;
/// A TLS connection in a burst: its state, an encrypted and a decrypted record, and the messages that wait.
const CONNECTION_BYTES: u64 = 64 * KIB;
/// A replica with a batch in flight.
const REPLICA_BYTES: u64 = MIB;
/// An idle node without its replicas, and an idle replica.
const IDLE_NODE_BYTES: u64 = 64 * MIB;
const IDLE_REPLICA_BYTES: u64 = 400 * KIB;
/// The memory that a function worker must leave to the node, or half of the limit if that is less.
const WORKER_LEAVES_BYTES: u64 = 512 * MIB;
/// Above this limit, the state store's cache and memtables each get one part in [`STATE_PARTS`]. At this limit, that is their
/// default.
const LARGE_LIMIT: u64 = 4 * GIB;
const STATE_PARTS: u64 = 128;
/// The kernel's page cache holds the state's files too, and in compressed form.
const STATE_CACHE_MAX: u64 = GIB;
/// A flush must fit into the default `disk_reserve`, because retention on a full disk waits for it.
const STATE_MEMTABLE_MAX: u64 = 128 * MIB;

/// The most runtime threads. The allocator keeps free memory for each thread.
pub(super) fn threads(limit: u64) -> usize {
    (limit / (96 * MIB)).max(2) as usize
}

/// The usage from which a node is under pressure. The rest is for the program's code, the kernel and work in progress.
fn pressure(limit: u64) -> u64 {
    limit.saturating_sub(48 * MIB + limit / 8)
}

/// The most replicas with which an idle node is not under pressure.
pub(super) fn replicas_max(limit: u64) -> u64 {
    pressure(limit).saturating_sub(IDLE_NODE_BYTES) / IDLE_REPLICA_BYTES
}

/// The options for caches and queues.
fn cache_options(config: &NodeConfig) -> [u64; 4] {
    [config.log_cache.0, config.log_queue.0, config.state_cache.0, config.state_memtable.0]
}

/// The sizes for one node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizes {
    /// `u64::MAX` if there is none.
    limit: u64,
    /// The node's [`cache_options`].
    options: [u64; 4],
    connections_max: u32,
}

impl Sizes {
    pub(crate) fn of(config: &NodeConfig) -> Sizes {
        Sizes {
            limit: if config.memory_limit.0 == 0 { u64::MAX } else { config.memory_limit.0 },
            options: cache_options(config),
            connections_max: config.connections_max,
        }
    }

    pub(crate) fn limit(self) -> Option<u64> {
        (self.limit < u64::MAX).then_some(self.limit)
    }

    /// Scales a size from the smallest limit to this limit.
    fn scale(self, at_minimum: u64) -> u64 {
        (self.limit.max(LIMIT_MIN) / MIB).saturating_mul(at_minimum) / (LIMIT_MIN / MIB)
    }

    /// Lowers `size` to what the limit allows. `at_minimum` is its value at the smallest limit.
    fn fit<T: Copy + Ord + TryFrom<u64>>(self, size: &mut T, at_minimum: u64) {
        if let (Some(_), Ok(allowed)) = (self.limit(), T::try_from(self.scale(at_minimum))) {
            *size = allowed.min(*size);
        }
    }

    fn fitted<T: Copy + Ord + TryFrom<u64>>(self, mut default: T, at_minimum: u64) -> T {
        self.fit(&mut default, at_minimum);
        default
    }

    /// The node is tight if its limit is below this size. The size then also covers the growth of the caches, so that a node with
    /// the recommended limit is no longer tight.
    pub(super) fn recommended(self, replicas: usize) -> u64 {
        let mut limit = self.limit;
        loop {
            let needed = self.needed_at(limit, replicas);
            if needed <= limit {
                return needed;
            }
            limit = needed.div_ceil(MIB).saturating_mul(MIB);
        }
    }

    /// The memory that the node would need with this limit. An option follows the limit if it has its derived value now.
    fn needed_at(self, limit: u64, replicas: usize) -> u64 {
        let derived = |limit| {
            let mut config = NodeConfig::default();
            Sizes { limit, ..self }.fit_options(&mut config, &Given::default());
            cache_options(&config)
        };
        let (now, then) = (derived(self.limit), derived(limit));
        let options = self.options.into_iter().enumerate();
        let options = options.map(|(at, size)| if size == now[at] { then[at] } else { size });
        options.fold(BASE_BYTES + replicas as u64 * REPLICA_BYTES, u64::saturating_add).max(LIMIT_RECOMMENDED)
    }

    pub(super) fn fit_options(self, config: &mut NodeConfig, given: &Given) {
        for (name, size, at_minimum) in [
            ("log_cache", &mut config.log_cache, 6 * MIB),
            ("log_queue", &mut config.log_queue, 8 * MIB),
            // A start reads the newest segment into memory.
            ("log_segment", &mut config.log_segment, 32 * MIB),
            ("state_cache", &mut config.state_cache, 4 * MIB),
            ("state_memtable", &mut config.state_memtable, 4 * MIB),
        ] {
            if !given.has(name) {
                self.fit(&mut size.0, at_minimum);
            }
        }
        let Some(limit) = self.limit().filter(|limit| *limit > LARGE_LIMIT) else { return };
        for (name, size, max) in [
            ("state_cache", &mut config.state_cache, STATE_CACHE_MAX),
            ("state_memtable", &mut config.state_memtable, STATE_MEMTABLE_MAX),
        ] {
            if !given.has(name) {
                size.0 = (limit / STATE_PARTS / MIB * MIB).min(max);
            }
        }
    }

    /// A new pool for the node's front ends and services.
    pub(crate) fn pool(self) -> MemoryPool {
        MemoryPool::new(|at_minimum| self.fitted(usize::MAX, at_minimum))
    }

    /// The most connections of devices and services.
    pub(crate) fn connections(self) -> usize {
        match self.connections_max {
            0 => usize::try_from(self.limit.saturating_sub(BASE_BYTES) / CONNECTION_BYTES)
                .unwrap_or(usize::MAX),
            given => given as usize,
        }
    }

    /// The size of each kernel buffer of a client's socket, which cgroup v2 counts. `None`: the kernel decides.
    pub(crate) fn socket_buffer(self) -> Option<usize> {
        (self.limit < 512 * MIB).then(|| self.fitted(usize::MAX, 64 * KIB))
    }

    /// These windows also limit what waits in the queues to peers.
    pub(crate) fn group(self, mut config: GroupConfig) -> GroupConfig {
        self.fit(&mut config.append_bytes_max, 128 * KIB);
        self.fit(&mut config.append_window, 2);
        config
    }

    /// The unwritten answers beyond which a peer's connection is closed. That is at least 64 forwarded reads, which shrink with
    /// the limit too, and at least four answers of 4 MiB.
    pub(crate) fn peer_answers(self) -> usize {
        self.fitted(256 << 20, 16 * MIB)
    }

    /// How many snapshots may be sent to one peer at a time.
    pub(crate) fn transfers(self) -> Option<usize> {
        self.limit().map(|_| self.fitted(usize::MAX, 2))
    }

    /// How much the log may grow before the state is flushed. A start reads the entries after the last flush.
    pub(crate) fn unflushed_log(self) -> Option<u64> {
        self.limit().map(|_| self.scale(32 * MIB))
    }

    /// The most bytes of one read of a partition.
    pub(super) fn read(self) -> u64 {
        self.fitted(u64::MAX, 128 * KIB)
    }

    /// The usage from which the node is under pressure.
    pub(super) fn pressure(self) -> u64 {
        pressure(self.limit)
    }

    pub(crate) fn native(self) -> QuicLimits {
        let mut limits = QuicLimits::default();
        self.fit(&mut limits.connections_max, 128);
        self.fit(&mut limits.append_window_bytes, 128 * KIB);
        self.fit(&mut limits.read_bytes_max, 128 * KIB);
        self.fit(&mut limits.stream_window, 64 * KIB);
        // A connection must keep room for new streams while a dozen append streams are blocked.
        self.fit(&mut limits.connection_window, MIB);
        self.fit(&mut limits.socket_buffer_bytes, MIB);
        limits
    }

    pub(crate) fn mqtt(self) -> MqttLimits {
        let mut limits = MqttLimits::default();
        self.fit(&mut limits.output_bytes_max, 64 * KIB);
        limits
    }

    /// The receive window of an MQTT connection over QUIC.
    pub(crate) fn mqtt_quic_window(self) -> u32 {
        self.fitted(512 << 10, 32 * KIB)
    }

    pub(crate) fn amqp(self) -> AmqpLimits {
        let mut limits = AmqpLimits::default();
        self.fit(&mut limits.output_bytes_max, 64 * KIB);
        self.fit(&mut limits.read_bytes, 64 * KIB);
        self.fit(&mut limits.waiting_bytes_max, 512 * KIB);
        limits
    }

    /// The memory of one function worker. If all workers together exceed the limit, the kernel kills a worker.
    pub(crate) fn worker(self, default: u64) -> u64 {
        default.min(self.limit - WORKER_LEAVES_BYTES.min(self.limit / 2))
    }
}

#[cfg(test)]
mod tests {
    use fleetline_config::ByteSize;

    use super::*;

    fn sizes(mib: u64) -> Sizes {
        Sizes::of(&NodeConfig { memory_limit: ByteSize(mib * MIB), ..NodeConfig::default() })
    }

    /// The configuration of a node with this limit. The `given` options have the values of `config`.
    fn fitted(mib: u64, config: &NodeConfig, given: &[&str]) -> NodeConfig {
        let mut config = NodeConfig { memory_limit: ByteSize(mib * MIB), ..config.clone() };
        let given: Given = given.iter().map(|name| (*name).to_owned()).collect();
        Sizes::of(&config).fit_options(&mut config, &given);
        config
    }

    #[test]
    fn only_the_state_store_grows_with_a_limit_above_4_gib() {
        let defaults = NodeConfig::default();
        for (mib, cache, memtable) in [
            (0, 32, 32),
            (4096, 32, 32),
            (4097, 32, 32),
            (6000, 46, 46),
            (64 << 10, 512, 128),
            (1 << 20, 1024, 128),
        ] {
            let expected = NodeConfig {
                memory_limit: ByteSize(mib * MIB),
                state_cache: ByteSize(cache * MIB),
                state_memtable: ByteSize(memtable * MIB),
                ..NodeConfig::default()
            };
            assert_eq!(fitted(mib, &defaults, &[]), expected);
        }
    }

    #[test]
    fn a_given_option_does_not_grow() {
        let config = fitted(8 << 10, &NodeConfig::default(), &["state_cache"]);
        assert_eq!([config.state_cache.0, config.state_memtable.0], [32 * MIB, 64 * MIB]);
    }

    #[test]
    fn a_node_with_the_recommended_limit_is_not_tight() {
        let large_cache = NodeConfig { log_cache: ByteSize(8 * GIB), ..NodeConfig::default() };
        for (mib, config, given, replicas) in [
            (192, NodeConfig::default(), &[][..], 33),
            (256, NodeConfig::default(), &[][..], 300),
            (5000, large_cache, &["log_cache"][..], 33),
        ] {
            let recommended =
                |mib| Sizes::of(&fitted(mib, &config, given)).recommended(replicas).div_ceil(MIB);
            let advice = recommended(mib);
            assert!(advice > mib, "{mib} MiB must be tight");
            assert_eq!(recommended(advice), advice);
        }
    }

    #[test]
    fn other_defaults_stay_without_a_limit_and_with_a_large_limit() {
        for sizes in [sizes(0), sizes(16 << 10)] {
            assert_eq!(sizes.native(), QuicLimits::default());
            assert_eq!(sizes.group(GroupConfig::default()), GroupConfig::default());
            assert_eq!(sizes.socket_buffer(), None);
        }
    }

    #[test]
    fn the_pool_is_a_quarter_of_the_limit() {
        assert_eq!([0, 256].map(|mib| sizes(mib).pool().capacity()), [usize::MAX, 64 << 20]);
    }

    #[test]
    fn answers_to_a_peer_follow_the_limit() {
        assert_eq!([192, 768, 16 << 10, 0].map(|mib| sizes(mib).peer_answers() >> 20), [16, 64, 256, 256]);
    }

    #[test]
    fn a_worker_leaves_room_for_the_node() {
        let shares = [256, 1024, 2048, 0].map(|mib| sizes(mib).worker(2000 * MIB) / MIB);
        assert_eq!(shares, [128, 512, 1536, 2000]);
    }
}
