//! The registry of the device connections on this node.
//!
//! A connection's task owns its socket and protocol state. Other tasks reach it through its [`Link`]: the ingest
//! reports acknowledged records, leaders report changes, and services call direct methods. They only set a value and
//! wake the task, and never wait for it.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use fleetline_access::revocation::Grant;
use fleetline_devices::{DeviceKey, DisconnectReason, FenceRow, Wake};
use futures::task::AtomicWaker;
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::drain::Drain;
use super::hub::{GatewayAnswer, GatewayCall, MethodAnswer, MethodCall, TopSender, WakeCall};
use super::pending_disconnects::PendingDisconnects;
use super::rate_limits::{DeviceUsage, DisconnectedUsage, Limiter, Throttle};
use super::refusals::Refusals;
use super::revocation::Reviews;
use super::trouble::Disconnects;

/// Shards of the map of connections.
const SHARDS: usize = 64;
/// The devices that a scan visits before it lets connections register.
const SCAN_PAGE: usize = 512;
/// The maximum number of queued method calls per connection.
const METHODS_MAX: usize = 64;
/// The maximum number of top senders in one response.
const TOP_SENDERS_MAX: u32 = 100;
/// The interval between two batches of connections that are closed at shutdown.
const SHUTDOWN_BATCH_INTERVAL: Duration = Duration::from_millis(50);

/// A method call for a connection, and the channel for its response.
#[derive(Debug)]
pub struct MethodJob {
    /// The call.
    pub call: MethodCall,
    /// The channel for the response.
    pub answer: oneshot::Sender<MethodAnswer>,
}

/// What is known about the records that the ingest has dropped because their session ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dropped {
    /// They are not stored.
    NotStored = 1,
    /// They were in an append whose outcome is unknown.
    MaybeStored = 2,
}

/// The handle through which other tasks reach a connection.
#[derive(Debug)]
pub struct Link {
    /// Its number on this node.
    pub id: u64,
    /// Its device or module.
    pub key: DeviceKey,
    /// Whether it opens a device session. HTTPS requests and standard MQTT clients don't.
    has_device_session: bool,
    /// Its session's epoch; 0 until the session is open.
    epoch: AtomicU64,
    /// Sessions up to this epoch have ended.
    over_up_to: AtomicU64,
    /// Whether its session is known to have ended without a takeover.
    is_interrupted: AtomicBool,
    is_will_withdrawn: AtomicBool,
    is_will_in_doubt: AtomicBool,
    /// The number of the [`DisconnectReason`] with which its session will be closed.
    end_reason: AtomicU8,
    /// Its records up to this number are stored.
    acked: AtomicU64,
    /// The number of a [`Dropped`], or 0 if no record was dropped.
    dropped: AtomicU8,
    /// Notification bits, such as [`Link::DESIRED`].
    bits: AtomicU32,
    /// Which of [`Link::DESIRED`] and [`Link::COMMANDS`] had nothing to fetch when the session opened.
    opened_empty: AtomicU8,
    /// Which of those two bits have ever been set.
    notified: AtomicU8,
    /// Which of the two the session has ever started to fetch.
    fetched: AtomicU8,
    /// The session needs no changes of the desired properties up to this version.
    desired_version: AtomicU64,
    /// The command whose current delivery the leader has recorded, or 0.
    pub(crate) noted_command: AtomicU64,
    /// `None` after [`Link::refuse_methods`].
    methods: Mutex<Option<Vec<MethodJob>>>,
    waker: AtomicWaker,
    /// The credential and address that its login relies on, if they can be revoked.
    grant: Mutex<Option<Grant>>,
    /// Queues the end of its session while the leader is unreachable.
    pub(crate) pending_disconnects: Arc<PendingDisconnects>,
    /// Its device's use of the rate limits.
    pub(crate) usage: Arc<DeviceUsage>,
}

impl Link {
    /// Desired properties have changed.
    pub const DESIRED: u32 = 1;
    /// There are commands.
    pub const COMMANDS: u32 = 2;
    /// Method calls are queued.
    pub const METHODS: u32 = 4;
    /// The node is shutting down.
    pub const SHUTDOWN: u32 = 8;
    /// The hub's settings no longer allow this connection.
    pub const LAPSED: u32 = 16;
    /// Its client has reconnected, and waits for this connection to end.
    pub const HAND_OVER: u32 = 32;
    /// An operator disconnects it.
    pub const DISCONNECT: u32 = 1 << 10;
    /// The clock that validates credentials has jumped, so the token's expiry timer must be reset.
    pub const CLOCK_STEPPED: u32 = 1 << 11;

    fn new(
        id: u64,
        key: DeviceKey,
        pending_disconnects: Arc<PendingDisconnects>,
        usage: Arc<DeviceUsage>,
    ) -> Link {
        Link {
            id,
            key,
            pending_disconnects,
            usage,
            has_device_session: false,
            epoch: AtomicU64::new(0),
            over_up_to: AtomicU64::new(0),
            is_interrupted: AtomicBool::new(false),
            is_will_withdrawn: AtomicBool::new(false),
            is_will_in_doubt: AtomicBool::new(false),
            end_reason: AtomicU8::new(0),
            acked: AtomicU64::new(0),
            dropped: AtomicU8::new(0),
            bits: AtomicU32::new(0),
            opened_empty: AtomicU8::new(0),
            notified: AtomicU8::new(0),
            fetched: AtomicU8::new(0),
            desired_version: AtomicU64::new(0),
            noted_command: AtomicU64::new(0),
            methods: Mutex::new(Some(Vec::new())),
            waker: AtomicWaker::new(),
            grant: Mutex::default(),
        }
    }

    /// A second link of the same connection, for another partition, with its own record numbers. It isn't registered,
    /// so notifications go to the first link.
    pub fn branch(&self) -> Arc<Link> {
        Arc::new(Link::new(self.id, self.key.clone(), self.pending_disconnects.clone(), self.usage.clone()))
    }

    /// Whether it was registered by [`Connections::register_session`].
    pub fn has_device_session(&self) -> bool {
        self.has_device_session
    }

    /// Sets the credential and address that its login relies on.
    pub fn rest_on(&self, grant: Grant) {
        *self.grant.lock() = Some(grant);
    }

    /// The credential and address that its login relies on.
    pub(super) fn grant(&self) -> MutexGuard<'_, Option<Grant>> {
        self.grant.lock()
    }

    /// Records that its session is open with this epoch.
    pub fn opened(&self, epoch: u64) {
        self.epoch.store(epoch, Ordering::Release);
    }

    /// Records the leader's state right after it opened the session, which saves the session its first fetches.
    pub fn starts_from(&self, desired_version: u64, has_no_commands: bool) {
        self.fetched_desired(desired_version);
        let empty = if has_no_commands { Link::DESIRED | Link::COMMANDS } else { Link::DESIRED };
        self.opened_empty.store(empty as u8, Ordering::Release);
    }

    /// Whether a fetch for [`Link::DESIRED`] or [`Link::COMMANDS`] can be skipped: it is the first, there was nothing to
    /// fetch when the session opened, and no notification has come. A notification in flight causes another fetch.
    pub(crate) fn skips_fetch(&self, bit: u32) -> bool {
        let bit = bit as u8;
        let seen = self.fetched.fetch_or(bit, Ordering::AcqRel) | self.notified.load(Ordering::Acquire);
        self.opened_empty.load(Ordering::Acquire) & !seen & bit != 0
    }

    /// Whether the session has ever started a fetch for this bit. A device that has never subscribed hasn't.
    pub fn has_fetched(&self, bit: u32) -> bool {
        u32::from(self.fetched.load(Ordering::Acquire)) & bit != 0
    }

    /// The version up to which the session needs no changes of the desired properties, or 0 if that is unknown.
    pub fn desired_version(&self) -> u64 {
        self.desired_version.load(Ordering::Acquire)
    }

    pub(crate) fn fetched_desired(&self, version: u64) {
        self.desired_version.fetch_max(version, Ordering::AcqRel);
    }

    /// Its session's epoch.
    pub fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Whether its session has ended. Further records are refused.
    pub fn is_over(&self) -> bool {
        let epoch = self.epoch();
        epoch != 0 && epoch <= self.over_up_to.load(Ordering::Acquire)
    }

    /// Ends the session if its epoch is at most this epoch.
    pub fn end_up_to(&self, epoch: u64) {
        self.over_up_to.fetch_max(epoch, Ordering::AcqRel);
        self.waker.wake();
    }

    /// Ends a session that no other connection has taken over, so its client should reconnect.
    pub fn interrupt(&self) {
        self.is_interrupted.store(true, Ordering::Release);
        self.end_up_to(self.epoch());
    }

    /// Whether [`Link::interrupt`] has ended its session.
    pub fn is_interrupted(&self) -> bool {
        self.is_interrupted.load(Ordering::Acquire)
    }

    /// Records that its MQTT will is cancelled or revoked. This is final.
    pub fn withdraw_will(&self) {
        self.is_will_withdrawn.store(true, Ordering::Release);
    }

    /// Whether [`Link::withdraw_will`] was called.
    pub fn is_will_withdrawn(&self) -> bool {
        self.is_will_withdrawn.load(Ordering::Acquire)
    }

    /// Sets whether its MQTT will awaits a check that may withdraw it.
    pub fn set_will_in_doubt(&self, is_in_doubt: bool) {
        self.is_will_in_doubt.store(is_in_doubt, Ordering::Release);
    }

    /// The value of [`Link::set_will_in_doubt`].
    pub fn is_will_in_doubt(&self) -> bool {
        self.is_will_in_doubt.load(Ordering::Acquire)
    }

    /// Sets the reason with which [`crate::session::close`] closes its session. The first known reason counts, because later
    /// events are its consequences.
    pub fn ends_because(&self, reason: DisconnectReason) {
        let _first = self.end_reason.compare_exchange(0, reason as u8, Ordering::AcqRel, Ordering::Acquire);
    }

    /// Whether the reason of [`Link::ends_because`] is that the client has disconnected or closed its socket.
    pub fn was_ended_by_client(&self) -> bool {
        [DisconnectReason::ClientDisconnect as i32, DisconnectReason::ConnectionLost as i32]
            .contains(&self.end_reason())
    }

    /// The number of the reason of [`Link::ends_because`].
    pub(crate) fn end_reason(&self) -> i32 {
        self.end_reason.load(Ordering::Acquire).into()
    }

    /// Its records up to this number are stored.
    pub fn acked(&self) -> u64 {
        self.acked.load(Ordering::Acquire)
    }

    pub(crate) fn ack(&self, up_to: u64) {
        self.acked.fetch_max(up_to, Ordering::AcqRel);
        self.waker.wake();
    }

    pub(crate) fn report_dropped(&self, dropped: Dropped) {
        self.dropped.fetch_max(dropped as u8, Ordering::AcqRel);
        self.waker.wake();
    }

    /// Waits until its records up to `number` are stored, or a record is dropped. The end of its session decides neither,
    /// because an append may be in flight.
    ///
    /// # Errors
    /// What is known about the dropped records.
    pub async fn stored(&self, number: u64) -> Result<(), Dropped> {
        std::future::poll_fn(|cx| {
            self.waker.register(cx.waker());
            match self.dropped.load(Ordering::Acquire) {
                _ if self.acked() >= number => Poll::Ready(Ok(())),
                0 => Poll::Pending,
                dropped if dropped == Dropped::NotStored as u8 => Poll::Ready(Err(Dropped::NotStored)),
                _ => Poll::Ready(Err(Dropped::MaybeStored)),
            }
        })
        .await
    }

    /// How long its device must wait before the next message, because it has reached a rate limit.
    pub fn pause(&self) -> Option<Throttle> {
        self.usage.pause_of_messages()
    }

    /// Counts a message that is delivered without being stored.
    pub fn passed(&self, bytes: usize) {
        self.usage.count_unstored(bytes);
    }

    /// Waits until the rate limits allow its device another operation.
    pub async fn may_ask(&self) {
        while let Some(pause) = self.usage.pause_of_operations() {
            tokio::time::sleep(pause.count().time).await;
        }
    }

    /// Counts an operation of its device.
    pub fn has_asked(&self) {
        self.usage.took_operation();
    }

    /// Sets notification bits, and wakes the connection's task.
    pub fn set(&self, bits: u32) {
        let fetches = bits & (Link::DESIRED | Link::COMMANDS);
        if fetches != 0 {
            self.notified.fetch_or(fetches as u8, Ordering::AcqRel);
        }
        self.bits.fetch_or(bits, Ordering::AcqRel);
        self.waker.wake();
    }

    /// Whether one of these bits is set. It stays set.
    pub fn has(&self, bits: u32) -> bool {
        self.bits.load(Ordering::Acquire) & bits != 0
    }

    /// Clears and returns the notification bits.
    pub fn take(&self) -> u32 {
        // This runs for every packet, and a load is cheaper than a swap.
        match self.bits.load(Ordering::Acquire) {
            0 => 0,
            _ => self.bits.swap(0, Ordering::AcqRel),
        }
    }

    /// The queued method calls.
    pub fn take_methods(&self) -> Vec<MethodJob> {
        self.methods.lock().as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Tells the callers of waiting and later method calls that the device is offline.
    pub fn refuse_methods(&self) {
        let waiting = self.methods.lock().take();
        for job in waiting.unwrap_or_default() {
            drop(job.answer.send(MethodAnswer::without(MethodAnswer::NOT_ONLINE)));
        }
    }

    /// Ready when a notification bit is set, records beyond `acked` are acknowledged, or the session has ended.
    pub fn poll_changed(&self, cx: &mut Context<'_>, acked: u64) -> Poll<()> {
        self.waker.register(cx.waker());
        let changed = self.bits.load(Ordering::Acquire) != 0 || self.acked() > acked || self.is_over();
        if changed { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Queues a method call. Returns `false` if the queue is full.
    fn call(&self, job: MethodJob) -> bool {
        let mut locked = self.methods.lock();
        let Some(methods) = locked.as_mut() else {
            drop(job.answer.send(MethodAnswer::without(MethodAnswer::NOT_ONLINE)));
            return true;
        };
        if methods.len() >= METHODS_MAX {
            return false;
        }
        methods.push(job);
        drop(locked);
        self.set(Link::METHODS);
        true
    }
}

/// All live connections of this node.
#[derive(Debug)]
pub struct Connections {
    incarnation: u64,
    next: AtomicU64,
    count: AtomicUsize,
    by_id: Vec<Mutex<HashMap<u64, Arc<Link>>>>,
    /// By device, for fences.
    by_device: RwLock<BTreeMap<String, Vec<Arc<Link>>>>,
    pending_disconnects: Arc<PendingDisconnects>,
    closing: Drain,
    refusals: Refusals,
    disconnects: Disconnects,
    limiter: Arc<Limiter>,
    disconnected: DisconnectedUsage,
    /// When the top senders were last sampled.
    last_sampled: Mutex<Option<Instant>>,
    reviews: Reviews,
}

/// Keeps a connection registered until it is dropped.
#[derive(Debug)]
pub struct Registered {
    connections: Arc<Connections>,
    /// The connection.
    pub link: Arc<Link>,
}

impl Drop for Registered {
    fn drop(&mut self) {
        self.connections.forget(&self.link);
    }
}

impl Connections {
    /// An empty registry. `incarnation` identifies this process.
    pub fn new(incarnation: u64) -> Arc<Connections> {
        Arc::new(Connections {
            incarnation,
            next: AtomicU64::new(1),
            count: AtomicUsize::new(0),
            by_id: (0..SHARDS).map(|_| Mutex::default()).collect(),
            by_device: RwLock::default(),
            pending_disconnects: Arc::default(),
            closing: Drain::default(),
            refusals: Refusals::default(),
            disconnects: Disconnects::default(),
            limiter: Arc::default(),
            disconnected: DisconnectedUsage::default(),
            last_sampled: Mutex::default(),
            reviews: Reviews::default(),
        })
    }

    /// The rate limiter.
    pub fn limiter(&self) -> &Arc<Limiter> {
        &self.limiter
    }

    /// Devices that were refused at this node.
    pub fn refusals(&self) -> &Refusals {
        &self.refusals
    }

    /// The abnormal disconnects that this node has seen as a leader.
    pub fn disconnects(&self) -> &Disconnects {
        &self.disconnects
    }

    /// Schedules the checks of open connections after a change of settings.
    pub fn reviews(&self) -> &Reviews {
        &self.reviews
    }

    /// The state of a graceful shutdown.
    pub fn closing(&self) -> &Drain {
        &self.closing
    }

    /// Asks all connections to close, in batches that are spread evenly over this time. Returns after the last batch
    /// was asked.
    pub async fn end(&self, over: Duration) {
        self.closing.shut();
        self.closing.end(over);
        let links = self.matching(|_| true);
        let batches = over.div_duration_f64(SHUTDOWN_BATCH_INTERVAL).max(1.0);
        let size = (links.len() as f64 / batches).ceil().max(1.0) as usize;
        for (at, batch) in links.chunks(size).enumerate() {
            if at > 0 {
                tokio::time::sleep(SHUTDOWN_BATCH_INTERVAL).await;
            }
            batch.iter().for_each(|link| link.set(Link::SHUTDOWN));
        }
    }

    /// The incarnation of this process.
    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Registers a connection of this identity that opens no device session.
    pub fn register(self: &Arc<Self>, key: DeviceKey) -> Registered {
        self.insert(key, false)
    }

    /// Registers a connection that opens a device session. The node ends the connection if the leader ends that session.
    pub fn register_session(self: &Arc<Self>, key: DeviceKey) -> Registered {
        self.insert(key, true)
    }

    fn insert(self: &Arc<Self>, key: DeviceKey, has_device_session: bool) -> Registered {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let mut by_device = self.by_device.write();
        let links = by_device.entry(key.device.clone()).or_insert_with(|| Vec::with_capacity(1));
        let usage = match links.first() {
            Some(other) => other.usage.clone(),
            None => self.usage(&key.device),
        };
        let link = Link::new(id, key, self.pending_disconnects.clone(), usage);
        let link = Arc::new(Link { has_device_session, ..link });
        links.push(link.clone());
        drop(by_device);
        self.shard(id).lock().insert(id, link.clone());
        self.count.fetch_add(1, Ordering::Relaxed);
        Registered { connections: self.clone(), link }
    }

    /// The usage of a device that has no connection.
    fn usage(&self, device: &str) -> Arc<DeviceUsage> {
        self.disconnected.take(device).unwrap_or_else(|| Arc::new(DeviceUsage::new(self.limiter.clone())))
    }

    /// Counts an operation of a device that can't be delayed, such as an HTTP request.
    ///
    /// # Errors
    /// The device has reached a rate limit, and must wait this long.
    pub fn ask_of(&self, device: &str) -> Result<(), Throttle> {
        let connected =
            self.by_device.read().get(device).and_then(|links| Some(links.first()?.usage.clone()));
        let usage = connected.clone().unwrap_or_else(|| self.usage(device));
        let paused = usage.pause_of_operations();
        if paused.is_none() {
            usage.took_operation();
        }
        if connected.is_none() {
            self.disconnected.put(device, &usage);
        }
        paused.map_or(Ok(()), |pause| Err(pause.count()))
    }

    /// Answers a request for this node's rates or top senders.
    pub fn tell(&self, call: &GatewayCall, answer: &mut GatewayAnswer) {
        if call.used {
            answer.used = self.limiter.lately().to_vec();
        }
        if call.loudest > 0 {
            answer.loudest = self.top_senders(call.loudest.min(TOP_SENDERS_MAX) as usize);
        }
    }

    /// The devices that have sent the most since the last call, or since they connected.
    fn top_senders(&self, most: usize) -> Vec<TopSender> {
        let mut last_sampled = self.last_sampled.lock();
        let now = Instant::now();
        let seconds = last_sampled.replace(now).map_or(0.0, |last| (now - last).as_secs_f64());
        let per_second = |count: u64| (count as f64 / seconds.max(0.1)) as u64;
        let mut found: Vec<TopSender> = Vec::with_capacity(most + 1);
        self.scan(|device, links| {
            let Some([messages, bytes]) = links.first().map(|link| link.usage.stored_since_sample()) else {
                return;
            };
            // A message costs about as much as a hundred bytes.
            let weight = |messages: u64, bytes: u64| messages * 100 + bytes;
            let messages = per_second(messages);
            let bytes = per_second(bytes);
            let at =
                found.partition_point(|other| weight(other.messages, other.bytes) >= weight(messages, bytes));
            if at < most && weight(messages, bytes) > 0 {
                found.insert(at, TopSender { device: device.to_owned(), messages, bytes });
                found.truncate(most);
            }
        });
        found
    }

    /// Visits the devices in order, and releases the lock after each page. It may miss devices that connect meanwhile.
    fn scan(&self, mut visit: impl FnMut(&str, &[Arc<Link>])) {
        let mut next = Some(String::new());
        while let Some(from) = next {
            let by_device = self.by_device.read();
            let mut devices = by_device.range(from..);
            for (device, links) in devices.by_ref().take(SCAN_PAGE) {
                visit(device, links);
            }
            next = devices.next().map(|(device, _)| device.clone());
        }
    }

    fn forget(&self, link: &Arc<Link>) {
        self.shard(link.id).lock().remove(&link.id);
        let mut by_device = self.by_device.write();
        if let Some(links) = by_device.get_mut(&link.key.device) {
            links.retain(|known| known.id != link.id);
            if links.is_empty() {
                by_device.remove(&link.key.device);
                self.disconnected.put(&link.key.device, &link.usage);
            }
        }
        self.count.fetch_sub(1, Ordering::Relaxed);
    }

    fn shard(&self, id: u64) -> &Mutex<HashMap<u64, Arc<Link>>> {
        &self.by_id[(id % SHARDS as u64) as usize]
    }

    /// The number of connections.
    pub fn len(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The connections among `numbers` that have closed, and whose sessions this node will no longer close.
    pub fn gone(&self, numbers: &[u64]) -> Vec<u64> {
        let is_here = |id: &u64| self.shard(*id).lock().contains_key(id) || self.pending_disconnects.has(*id);
        numbers.iter().copied().filter(|id| !is_here(id)).collect()
    }

    /// The connection with this number.
    pub fn find(&self, id: u64) -> Option<Arc<Link>> {
        self.shard(id).lock().get(&id).cloned()
    }

    /// The connections whose identity matches.
    pub fn matching(&self, wanted: impl Fn(&DeviceKey) -> bool) -> Vec<Arc<Link>> {
        let mut found = Vec::new();
        self.scan(|_, links| found.extend(links.iter().filter(|link| wanted(&link.key)).cloned()));
        found
    }

    /// The connections whose device ids start with `prefix`.
    pub fn starting_with(&self, prefix: &str) -> Vec<Arc<Link>> {
        let by_device = self.by_device.read();
        let found = by_device.range(prefix.to_owned()..).take_while(|(device, _)| device.starts_with(prefix));
        found.flat_map(|(_, links)| links).cloned().collect()
    }

    /// Sets notification bits on every connection.
    pub fn set_all(&self, bits: u32) {
        self.matching(|_| true).iter().for_each(|link| link.set(bits));
    }

    /// Delivers a leader's notification.
    pub fn wake(&self, call: &WakeCall) {
        if call.place.incarnation != self.incarnation {
            return;
        }
        let Some(link) = self.find(call.place.connection) else { return };
        match call.reason() {
            Some(Wake::Fenced) => link.end_up_to(call.epoch),
            Some(Wake::Desired) => link.set(Link::DESIRED),
            Some(Wake::Commands) => link.set(Link::COMMANDS),
            None => {}
        }
    }

    /// Ends the sessions that a fence applies to.
    pub fn fence(&self, fence: &FenceRow) {
        let by_device = self.by_device.read();
        let links = by_device.get(&fence.key.device).map(Vec::as_slice).unwrap_or_default();
        let hit = |link: &&Arc<Link>| fence.with_modules && !fence.key.is_module() || link.key == fence.key;
        for link in links.iter().filter(hit).filter(|link| !fence.spared.contains(&link.epoch())) {
            link.end_up_to(fence.index.saturating_sub(1));
        }
    }

    /// Calls a method of a connection, and waits for its answer.
    pub async fn call(&self, call: MethodCall) -> MethodAnswer {
        let limit = Duration::from_millis(call.timeout_ms.min(400_000));
        let here = self.find(call.place.connection).filter(|link| {
            call.place.incarnation == self.incarnation && link.epoch() == call.epoch && !link.is_over()
        });
        let Some(link) = here else {
            return MethodAnswer::without(MethodAnswer::NOT_ONLINE);
        };
        let (answer, answered) = oneshot::channel();
        if !link.call(MethodJob { call, answer }) {
            return MethodAnswer::without(MethodAnswer::BUSY);
        }
        match tokio::time::timeout(limit, answered).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => MethodAnswer::without(MethodAnswer::BROKEN),
            Err(_) => MethodAnswer::without(MethodAnswer::TIMED_OUT),
        }
    }
}

#[cfg(test)]
mod tests {
    use fleetline_devices::ConnectionPlace;

    use super::*;

    fn wake(connection: u64, incarnation: u64, epoch: u64) -> WakeCall {
        let place = ConnectionPlace { node: 1, incarnation, connection };
        WakeCall { place, epoch, wake: WakeCall::number(Wake::Fenced) }
    }

    /// A fence ends older sessions, even if it arrives before the session is known to be open. It never ends the
    /// session that raised it, or a session of another process.
    #[test]
    fn fences_end_older_sessions() {
        let connections = Connections::new(7);
        let old = connections.register(DeviceKey::device("d"));
        let new = connections.register(DeviceKey::device("d"));
        connections.wake(&wake(old.link.id, 6, 100));
        old.link.opened(100);
        assert!(!old.link.is_over());
        connections.wake(&wake(old.link.id, 7, 100));
        assert!(old.link.is_over());
        new.link.opened(200);
        let fence = FenceRow {
            key: DeviceKey::device("d"),
            with_modules: false,
            index: 200,
            number: 1,
            ..FenceRow::default()
        };
        connections.fence(&fence);
        assert!(!new.link.is_over());
        connections.fence(&FenceRow { index: 201, ..fence });
        assert!(new.link.is_over());
    }

    /// Connections are closed in batches that are spread over the whole time. With no time, all are closed at once.
    #[tokio::test(start_paused = true)]
    async fn shutdown_closes_connections_in_batches() {
        let connections = Connections::new(7);
        let all: Vec<_> =
            (0..1000).map(|n| connections.register(DeviceKey::device(format!("d{n}")))).collect();
        let asked =
            || all.iter().filter(|one| one.link.bits.load(Ordering::Acquire) & Link::SHUTDOWN != 0).count();
        let half = async {
            tokio::time::sleep(Duration::from_millis(510)).await;
            assert!((500..=600).contains(&asked()), "{}", asked());
        };
        tokio::join!(connections.end(Duration::from_secs(1)), half);
        assert_eq!(asked(), 1000);
        let begun = tokio::time::Instant::now();
        connections.end(Duration::ZERO).await;
        assert!(begun.elapsed().is_zero() && connections.closing().is_shut());
    }

    #[test]
    fn a_scan_of_several_pages_finds_each_connection_once() {
        let connections = Connections::new(7);
        let all: Vec<_> = (0..=2 * SCAN_PAGE)
            .map(|n| connections.register(DeviceKey::device(format!("d{n:05}"))))
            .collect();
        let found = connections.matching(|_| true);
        assert!(found.iter().map(|link| link.id).eq(all.iter().map(|one| one.link.id)));
    }

    /// A notification counts even if it overtakes the leader's answer, and is taken before the device subscribes.
    #[test]
    fn only_a_fetch_that_would_be_empty_is_skipped() {
        for (has_no_commands, notified, expected) in [
            (true, 0, [true, true]),
            (false, 0, [true, false]),
            (true, Link::COMMANDS, [true, false]),
            (true, Link::DESIRED, [false, true]),
        ] {
            let link = Connections::new(7).register(DeviceKey::device("d")).link.clone();
            let skips = || [Link::DESIRED, Link::COMMANDS].map(|bit| link.skips_fetch(bit));
            link.set(notified);
            link.take();
            link.starts_from(1, has_no_commands);
            assert_eq!(skips(), expected);
            assert_eq!(skips(), [false; 2]);
        }
    }

    /// The second link is that of an HTTP request, whose key may be the removed key.
    #[test]
    fn a_fence_ends_all_links_except_those_that_it_spares() {
        let connections = Connections::new(7);
        let [session, request] = [5, 6].map(|epoch| {
            let registered = connections.register(DeviceKey::device("d"));
            registered.link.opened(epoch);
            registered
        });
        connections.fence(&FenceRow {
            key: DeviceKey::device("d"),
            index: 9,
            spared: vec![5],
            ..FenceRow::default()
        });
        assert!(!session.link.is_over() && request.link.is_over());
    }

    /// A device's fence reaches its modules only if it says so.
    #[test]
    fn a_device_fence_can_include_its_modules() {
        let connections = Connections::new(7);
        let module = connections.register(DeviceKey::module("d", "m"));
        module.link.opened(5);
        let fence = FenceRow {
            key: DeviceKey::device("d"),
            with_modules: false,
            index: 9,
            number: 1,
            ..FenceRow::default()
        };
        connections.fence(&fence);
        assert!(!module.link.is_over());
        connections.fence(&FenceRow { with_modules: true, ..fence });
        assert!(module.link.is_over());
        drop(module);
        assert!(connections.is_empty() && connections.matching(|_| true).is_empty());
    }
}
