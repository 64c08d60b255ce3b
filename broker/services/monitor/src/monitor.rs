//! [`Monitor`], which connects the log and the registry of one partition with its evaluator and its activity.
//!
//! Each entry is a guarded bulk. Its guard is a compare-and-set on the head, and it has the changed incidents, their events and
//! the due activity times. A monitor is loaded from those documents, and is discarded after any error.
//!
//! Invariants:
//! 1. An entry is applied only on the state that it was computed from. So a late entry of an earlier monitor either is refused, or
//!    makes this monitor's next entry fail. No incident is raised twice.
//! 2. The stored head never passes a record whose changes aren't stored, and no stored activity time is ahead of the head.
//! 3. The clock fires timers only after the monitor has written an entry, and has then read the log up to an end that a quorum has
//!    confirmed. Messages with earlier times are before that entry, however slowly they were committed.
//! 4. Between the calls of its driver, the monitor has no unstored change of an incident.
//! 5. A page is evaluated only if the settings lease confirms the rules after its read. So a rule sees every message that is sent
//!    after the rule was stored. Without the lease, the monitor answers requests and keeps its position.
//!
//! The monitor of a topic partition writes to another partition (`topics`), so only [`CLOCK_DELAY_MS`] gives it invariant 3.

mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_devices::level_limits::BULK_MAX;
use fleetline_devices::{
    ActivityTime, AskDocuments, Condition, DeviceView, GuardedBulk, List, NoteActivity, Op,
    Request as DeviceRequest,
};
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::{AskError, DeviceHub, LeaseState, answered};
use fleetline_hub::log_limit::LogLimit;
use fleetline_hub::memory_pool::{Purpose, Reservation};
use fleetline_hub::outbound::is_paused;
use fleetline_hub::stream::{Hub, HubError, ReadFrom};
use fleetline_runtime::lag::Lag;
use fleetline_runtime::losses;
use fleetline_runtime::page::Page;
use fleetline_runtime::read_interval::ReadInterval;
use fleetline_runtime::readers::{ReaderId, ReaderKind};
use fleetline_settings::definitions::alarm_rules::ALARM_RULES;
use fleetline_types::{Offset, PartitionId, TimestampMs};
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep, sleep_until};

use crate::clock_speed::Pace;
use crate::condition::LatestValues;
use crate::documents::{ALARMS, HEADS, Head, head_key};
use crate::evaluator::{Changes, Evaluator, Ledger, Limits, Shortage};
use crate::last_activity::Activity;
use crate::rules::{Facts, Reach, Rules};
use crate::sources::{self, LOOKUPS_MAX, PAGE_BYTES, Sent};
use crate::timeline::HEARTBEAT_MS;
use crate::{first_read, mutes, topics};

/// The longest time between two reads at the end of the log.
const READ_INTERVAL: Duration = Duration::from_secs(1);
/// How long a monitor without work waits for a record.
const IDLE_TIME: Duration = Duration::from_secs(60);
/// Timers follow the clock with this delay, because a message has its time before it is committed.
const CLOCK_DELAY_MS: u64 = 2_000;
/// Devices get their grace period after a monitor has stood still or failed for longer, because their messages have waited too.
const STALL_MS: u64 = 10_000;
/// How often the head is stored if only its offset changes.
pub(crate) const SAVE_INTERVAL_MS: u64 = 60_000;
/// With rules, the position is also stored after this many bytes, at most once in each `READ_INTERVAL`. The retention size could
/// otherwise overtake the stored position, and the next monitor would count evaluated records as lost.
const SAVE_BYTES: u64 = 1 << 20;
/// The registry is read again after this time, because disabling a device has no event.
const RELOAD_INTERVAL: Duration = Duration::from_secs(600);
/// The first rule for topics starts this much before the clock, because its monitor notices it with a delay.
const TOPICS_LOOKBACK_MS: u64 = 10_000;
/// An entry with more events than this waits while the outbox has more than [`OUTBOX_EVENTS_MAX`].
const FEW_EVENTS: usize = 16;
const OUTBOX_EVENTS_MAX: u64 = 20_000;
const OUTBOX_DELAY: Duration = Duration::from_millis(100);
/// Cleared alarms get this fraction of the memory.
const CLEARED_MEMORY_DIVISOR: usize = 4;
/// Devices leave this fraction of the memory to incidents.
const RESERVED_MEMORY_DIVISOR: usize = 4;

/// What a monitor passes on to the next monitor of its task.
#[derive(Default)]
pub(crate) struct Handover {
    /// The activity, with the version of the head that it belongs to. The latest values belong to the same version.
    activity: Option<(u64, Activity)>,
    latest: Vec<(Arc<str>, u64, LatestValues)>,
    /// The partition has refused new documents, and isn't asked again before this time.
    pub(crate) full_until: Option<Instant>,
    /// Since when the task's monitors have done no work without an error.
    pub(crate) failing_since: Option<Instant>,
    pace: Pace,
}

/// The state of a monitor, for metrics and health issues.
#[derive(Debug, Default)]
pub(crate) struct Status {
    pub(crate) is_in_use: bool,
    pub(crate) active_by_rule: BTreeMap<String, u64>,
    pub(crate) incidents: usize,
    /// The first record that the rules haven't seen, if there are rules.
    pub(crate) position: Option<Offset>,
    pub(crate) lag: Duration,
    /// Whether the lag is that of records that wait for the settings lease.
    pub(crate) awaits_lease: bool,
    pub(crate) shortage: Option<Shortage>,
}

/// An end of the log that a quorum has confirmed, and that the monitor hasn't reached yet.
#[derive(Clone, Copy)]
struct ConfirmedEnd {
    end: Offset,
    /// The time that the clock may move to there.
    until_ms: u64,
    /// Whether an entry was written first. Otherwise an earlier message may still be uncommitted, so no timer may fire.
    is_complete: bool,
}

pub(crate) struct Monitor {
    cluster: Arc<dyn Cluster>,
    devices: Arc<dyn DeviceHub>,
    hub: Arc<dyn Hub>,
    /// The partition that it reads.
    partition: PartitionId,
    /// The partition that has its documents.
    home: PartitionId,
    /// The stored head, or the initial head if its version is 0.
    stored: Head,
    version: u64,
    setting_version: u64,
    /// The first record that hasn't been evaluated.
    next: Offset,
    /// The bytes that the rules have evaluated since the head was stored.
    unsaved_bytes: u64,
    /// As in [`Head`].
    next_reading: Option<(String, u32)>,
    /// The version of the mutes that the evaluator has, and when the first of them ends.
    mutes: Option<(u64, u64)>,
    evaluator: Evaluator,
    /// Whether the evaluator has the devices of the registry.
    has_devices: bool,
    activity: Activity,
    memory: Reservation,
    full_until: Option<Instant>,
    reload_at: Instant,
    /// Since when reads haven't reached the end of the log, and the time of the last batch.
    behind: Option<(Instant, TimestampMs)>,
    /// The time of the first record that waits for the settings lease.
    first_waiting: Option<TimestampMs>,
    confirmed: Option<ConfirmedEnd>,
    /// The clock when the monitor has last finished its work.
    worked_ms: u64,
    interval: ReadInterval,
    pace: Pace,
}

/// Loading.
impl Monitor {
    /// `started_ms` is the time at which this node has started.
    pub(crate) async fn load(
        cluster: Arc<dyn Cluster>,
        partition: PartitionId,
        started_ms: u64,
        handover: &mut Handover,
    ) -> Result<Monitor, AskError> {
        static LOG: LogLimit = LogLimit::new();
        let (devices, hub) = (cluster.devices(), cluster.hub());
        // The head is read first, so that any entry during the other reads makes its version stale.
        let home = topics::home_of(partition, devices.partitions());
        let head = HEADS.get(&*devices, home, &head_key(partition)).await?;
        let clock_ms = devices.now_ms();
        let (stored, may_lack_records) = match head.value {
            Some(stored) => (stored, false),
            None if home != partition => (Head { saved_ms: clock_ms, ..Head::default() }, false),
            None => {
                let start = first_read::start(&*cluster, partition, head.version).await?;
                let next = start.offset.0;
                let initial = Head { next, activity_from: next, saved_ms: clock_ms, ..Head::default() };
                (initial, start.may_lack_records)
            }
        };
        if cluster.setting(ALARM_RULES.name).version < stored.setting_version {
            // A rule that this node doesn't know yet would count as removed.
            cluster.latest_settings().await?;
        }
        let setting = cluster.setting(ALARM_RULES.name);
        let rules = ALARM_RULES.decode(&setting.value).map_err(|error| {
            HubError::Internal(format!("the setting alarm-rules can't be decoded: {error}"))
        })?;
        let reach = if home == partition { Reach::Devices } else { Reach::Topics };
        let rules = Rules::new(&rules, &stored.rules, clock_ms, reach);
        let mut next = Offset(stored.next);
        if reach == Reach::Topics && stored.rules.is_empty() && !rules.is_empty() {
            // Without rules, the monitor of a topic partition doesn't follow its log.
            let start = ReadFrom::Time(TimestampMs(clock_ms.saturating_sub(TOPICS_LOOKBACK_MS)));
            next = next.max(hub.resolve(partition, start).await?);
        }
        // No outage is needed, because all timers start now.
        if may_lack_records
            && !rules.is_empty()
            && let Some(suppressed) = LOG.allow(partition.0)
        {
            tracing::warn!(%partition, suppressed, "records may have been deleted before the alarm rules saw them");
        }
        let mut timeline = stored.timeline.clone();
        let failing = handover.failing_since.map_or(Duration::ZERO, |since| since.elapsed());
        if started_ms > stored.saved_ms || failing > Duration::from_millis(STALL_MS) {
            timeline.disturb(clock_ms);
        }
        let mut seed = [0; 8];
        devices.random(&mut seed);
        let pool = devices.memory_pool();
        let account = pool.account(Purpose::Monitors);
        let limits = Limits {
            bytes_max: account.limit(),
            reserved_bytes: account.limit() / RESERVED_MEMORY_DIVISOR,
            cleared_bytes_max: account.limit()
                / CLEARED_MEMORY_DIVISOR
                / devices.partitions().max(1) as usize,
            parse_bytes_max: pool.parse_limit(),
            has_documents: true,
        };
        let mut monitor = Monitor {
            interval: ReadInterval::new(READ_INTERVAL, devices.partitions()),
            cluster,
            devices,
            hub,
            partition,
            home,
            next,
            unsaved_bytes: 0,
            next_reading: stored.next_reading.clone().filter(|_| next.0 == stored.next),
            mutes: None,
            stored,
            version: head.version,
            setting_version: setting.version,
            evaluator: Evaluator::new(
                rules,
                timeline,
                Ledger::new(partition, u64::from_le_bytes(seed)),
                limits,
            ),
            has_devices: false,
            activity: Activity::default(),
            memory: account.charge(0),
            full_until: handover.full_until,
            // The partitions of a node drift apart.
            reload_at: Instant::now() + RELOAD_INTERVAL + Duration::from_secs(u64::from(partition.0 % 64)),
            behind: None,
            first_waiting: None,
            confirmed: None,
            worked_ms: clock_ms,
            pace: handover.pace,
        };
        let mut latest = std::mem::take(&mut handover.latest);
        match handover.activity.take() {
            Some((version, activity)) if version == monitor.version => monitor.activity = activity,
            _ => {
                latest.clear();
                monitor.recover_activity().await?;
            }
        }
        monitor.evaluator.load_counts(&monitor.stored.counts);
        monitor.load_alarms().await?;
        monitor.load_devices().await?;
        monitor.evaluator.load_latest(latest);
        monitor.worked_ms = monitor.devices.now_ms();
        Ok(monitor)
    }

    async fn recover_activity(&mut self) -> Result<(), AskError> {
        let mut from = Offset(self.stored.activity_from);
        while from < self.next && self.partition.is_of_devices() {
            let page = self.read(from).await?;
            for sent in sources::last_messages(&page, self.next) {
                self.activity.note(&sent);
            }
            if page.next <= from {
                break;
            }
            from = page.next;
            consume_budget().await;
        }
        Ok(())
    }

    async fn load_alarms(&mut self) -> Result<(), AskError> {
        let devices = self.devices.clone();
        let mut scan = ALARMS.scan(&*devices, self.home, &format!("{}-", self.partition.0)).unconfirmed();
        while let Some(page) = scan.next_page().await? {
            for entry in page {
                self.evaluator.load(entry.value);
            }
        }
        Ok(())
    }

    /// Does nothing unless the rules are current. An outdated rule could clear an alarm that the current rule raises again.
    async fn load_devices(&mut self) -> Result<(), AskError> {
        if self.devices.try_leased_settings().await.is_none() || self.has_outdated_rules() {
            return Ok(());
        }
        self.follow_mutes();
        let mut next =
            (self.partition.is_of_devices() && !self.evaluator.rules().is_empty()).then(Bytes::new);
        while let Some(from) = next {
            self.update_limits();
            let list = DeviceRequest::List(List { from, limit: BULK_MAX as u32, device: String::new() });
            let answer = answered(self.devices.ask(self.partition, list).await?)?;
            for view in &answer.views {
                if !view.device.key.is_module() {
                    self.update(&view.device.key.device, Some(view)).await?;
                }
            }
            next = Some(answer.next).filter(|next| !next.is_empty());
        }
        let unchecked: Vec<Arc<str>> = self.evaluator.unchecked().into_iter().collect();
        self.refresh(&unchecked).await?;
        self.commit_changes().await?;
        self.has_devices = true;
        Ok(())
    }

    fn has_outdated_rules(&self) -> bool {
        self.cluster.setting(ALARM_RULES.name).version != self.setting_version
    }

    /// Whether the driver should [hand over](Monitor::hand_over) to a new monitor.
    pub(crate) fn is_due_for_reload(&self) -> bool {
        self.partition.is_of_devices() && self.evaluator.is_in_use() && self.reload_at <= Instant::now()
    }

    /// Stores the position, so that the next monitor's rules don't see the records before it.
    pub(crate) async fn hand_over(mut self) -> Result<Handover, AskError> {
        if self.next.0 != self.stored.next {
            self.commit(Vec::new()).await?;
        }
        let (latest, activity) = (self.evaluator.take_latest(), Some((self.version, self.activity)));
        Ok(Handover { activity, latest, full_until: self.full_until, failing_since: None, pace: self.pace })
    }
}

/// Following the log and the clock.
impl Monitor {
    /// Follows the log, and stores what is due.
    pub(crate) async fn work(&mut self) -> Result<(), AskError> {
        self.update_limits();
        if !self.has_devices {
            self.load_devices().await?;
        }
        if !self.has_devices || self.devices.settings_lease() == LeaseState::Lost {
            return self.hold_position().await;
        }
        if self.follows_log() && !self.follow_log().await? {
            return Ok(());
        }
        self.follow_mutes();
        while !self.evaluator.release_held() {
            self.commit(Vec::new()).await?;
        }
        let clock_ms = self.devices.now_ms();
        self.evaluator.timeline.has_heartbeat &= self.evaluator.has_timers();
        while !self.evaluator.ledger().is_full() && self.evaluator.expire_one(clock_ms) {}
        for (rule, count) in self.evaluator.take_skipped() {
            metrics::counter!("fleetline_alarm_skipped_messages_total", "rule" => rule).increment(count);
        }
        let times = self.activity.take_due(Instant::now());
        if !times.is_empty() || self.needs_commit(clock_ms) {
            self.commit(times).await?;
        }
        self.worked_ms = self.devices.now_ms();
        Ok(())
    }

    fn follows_log(&self) -> bool {
        self.partition.is_of_devices() || !self.evaluator.rules().is_empty()
    }

    /// Gives the evaluator the mutes if they have changed, or if one of them has ended.
    fn follow_mutes(&mut self) {
        let version = self.cluster.setting(mutes::MUTES_SETTING).version;
        if self.mutes.is_none_or(|(known, end_ms)| known != version || end_ms <= self.devices.now_ms()) {
            let (mutes, version) = mutes::current(&*self.cluster);
            self.mutes = Some((version, mutes.iter().map(|mute| mute.until_ms).min().unwrap_or(u64::MAX)));
            self.evaluator.set_mutes(mutes);
        }
    }

    /// Evaluates the next page and the timers. Returns false if the rules may be outdated.
    async fn follow_log(&mut self) -> Result<bool, AskError> {
        let clock_ms = self.devices.now_ms();
        let is_racing = self.pace.is_racing(Instant::now(), clock_ms);
        if is_racing && self.evaluator.has_timers() {
            self.evaluator.timeline.suspend();
        }
        if clock_ms > self.worked_ms + STALL_MS {
            self.evaluator.timeline.disturb(clock_ms);
        }
        if !self.evaluator.rules().is_empty() {
            let nodes = self.cluster.alive().into_iter().map(|node| node.0).collect();
            self.evaluator.timeline.check_nodes(nodes, clock_ms);
        }
        let until_ms = clock_ms.saturating_sub(CLOCK_DELAY_MS);
        if self.confirmed.is_none() && self.needs_clock(until_ms) {
            let is_complete = self.evaluator.has_deadline_before(until_ms);
            if is_complete {
                self.commit(Vec::new()).await?;
            }
            let mut end = self.confirm_head(false).await?;
            if self.home != self.partition {
                end = self.hub.resolve(self.partition, ReadFrom::Latest).await?;
            }
            self.confirmed = Some(ConfirmedEnd { end, until_ms, is_complete });
        }
        let page = self.read(self.next).await?;
        if self.devices.try_leased_settings().await.is_none() {
            return self.hold_position().await.map(|()| false);
        }
        self.first_waiting = None;
        if self.has_outdated_rules() {
            // The next monitor reads the page again.
            return Ok(false);
        }
        self.follow_mutes();
        self.interval.note_read(page.batches.iter().map(|stored| stored.batch.len() as u64).sum());
        self.evaluate(&page).await?;
        if let Some(ConfirmedEnd { end, until_ms, is_complete }) = self.confirmed
            && self.hub.count_records(self.partition, self.next..end).await? == 0
        {
            self.confirmed = None;
            if is_complete || !self.evaluator.has_deadline_before(until_ms) {
                self.advance(until_ms).await?;
            }
            if !is_racing && !is_paused(&*self.cluster) {
                self.evaluator.timeline.resume();
            }
        }
        Ok(true)
    }

    /// Replaces the work while the settings lease doesn't confirm the rules.
    async fn hold_position(&mut self) -> Result<(), AskError> {
        // A monitor that is behind doesn't pause.
        self.behind = None;
        if self.first_waiting.is_none() && self.follows_log() {
            self.first_waiting = Lag::after(&*self.hub, self.partition, self.next).await?.oldest;
        }
        let clock_ms = self.devices.now_ms();
        // An old end would resume a suspended timeline too early.
        self.confirmed = None;
        if clock_ms > self.worked_ms + STALL_MS {
            self.evaluator.timeline.refuse(clock_ms);
        }
        // The next monitor must know of the refusal too.
        let is_due = self.evaluator.timeline.has_news_for(&self.stored.timeline)
            && clock_ms.abs_diff(self.stored.saved_ms) >= STALL_MS;
        if is_due {
            self.commit(Vec::new()).await?;
        }
        Ok(())
    }

    /// Ends when [`Monitor::work`] should be called again. A monitor without work doesn't wake up before a record arrives.
    ///
    /// Waking up costs more than the work. So the monitors tick together, at whole intervals after `epoch`.
    /// With rules, the interval doesn't follow the load, because each tick can cost a Raft round.
    pub(crate) fn pause(&mut self, epoch: Instant) -> impl Future<Output = ()> + Send + use<> {
        let (hub, partition, next, is_behind) =
            (self.hub.clone(), self.partition, self.next, self.behind.is_some());
        let is_idle = !self.evaluator.has_timers()
            && !self.evaluator.timeline.is_suspended()
            && self.activity.is_empty()
            && self.has_devices
            && !self.evaluator.ledger().has_held()
            && next.0 == self.stored.next;
        let follows_log = self.follows_log();
        let now = Instant::now();
        let follows_load = self.evaluator.rules().is_empty() && !is_behind;
        let interval = if follows_load { self.interval.next_pause() } else { READ_INTERVAL };
        let passed = now.duration_since(epoch).as_nanos() % interval.as_nanos();
        let tick = now + interval - Duration::from_nanos(passed as u64);
        async move {
            if is_behind {
                return tokio::task::yield_now().await;
            }
            sleep_until(tick).await;
            if is_idle && !follows_log {
                sleep(IDLE_TIME).await;
            } else if is_idle {
                // The next read reports any error.
                let _ = hub.read(partition, next, 1, IDLE_TIME).await;
            }
        }
    }

    pub(crate) fn status(&self) -> Status {
        let ledger = self.evaluator.ledger();
        let age = |time: TimestampMs| Duration::from_millis(self.devices.now_ms().saturating_sub(time.0));
        // Old records are no lag right after an outage, and neither is a busy log whose end is never reached.
        let lag = self.behind.map_or(Duration::ZERO, |(since, read)| since.elapsed().min(age(read)));
        Status {
            is_in_use: self.evaluator.is_in_use(),
            active_by_rule: ledger.active_by_rule().clone(),
            incidents: ledger.open_count(),
            position: (!self.evaluator.rules().is_empty()).then_some(self.next),
            lag: self.first_waiting.map_or(lag, age),
            awaits_lease: self.first_waiting.is_some(),
            shortage: self.evaluator.shortage(),
        }
    }

    /// The monitors of a node share their memory.
    fn update_limits(&mut self) {
        self.memory.resize(self.evaluator.bytes() + self.activity.bytes());
        let account = self.memory.account();
        let others = account.used().saturating_sub(self.evaluator.bytes());
        self.evaluator.limits.bytes_max = account.limit().saturating_sub(others);
        self.evaluator.limits.has_documents = self.full_until.is_none_or(|until| until <= Instant::now());
    }

    fn needs_clock(&self, until_ms: u64) -> bool {
        let timeline = &self.evaluator.timeline;
        let needs_heartbeat =
            !timeline.has_heartbeat || until_ms >= self.stored.timeline.now_ms() + HEARTBEAT_MS;
        self.evaluator.is_due_at(until_ms.max(timeline.now_ms()))
            || (self.evaluator.has_timers() && needs_heartbeat)
            || (timeline.is_suspended() && !is_paused(&*self.cluster))
    }

    fn needs_commit(&self, clock_ms: u64) -> bool {
        let timeline = &self.evaluator.timeline;
        self.evaluator.ledger().unstored_ops() > 0
            || timeline.has_news_for(&self.stored.timeline)
            || (timeline.has_heartbeat && timeline.now_ms() >= self.stored.timeline.now_ms() + HEARTBEAT_MS)
            || (self.next.0 != self.stored.next
                && clock_ms.abs_diff(self.stored.saved_ms) >= SAVE_INTERVAL_MS)
            || (self.unsaved_bytes >= SAVE_BYTES
                && Duration::from_millis(clock_ms.abs_diff(self.stored.saved_ms)) >= READ_INTERVAL)
            || ((self.setting_version != self.stored.setting_version || self.stored.counts.is_empty())
                && self.evaluator.rules().versions() != self.stored.rules)
    }

    /// Records that retention has deleted make an outage, because any device may have sent them.
    async fn read(&mut self, from: Offset) -> Result<Page, HubError> {
        let page = Page::read(&*self.hub, self.partition, from, PAGE_BYTES, Duration::ZERO).await?;
        if page.skipped > 0 && !self.evaluator.rules().is_empty() {
            self.evaluator.timeline.suspend();
        }
        Ok(page)
    }

    /// The messages of devices in a page. The devices whose facts they or other records change are read again.
    async fn device_messages(&mut self, page: &Page, has_rules: bool) -> Result<Vec<Sent>, AskError> {
        let messages =
            if has_rules { sources::messages(page) } else { sources::last_messages(page, page.next) };
        let mut stale: BTreeSet<Arc<str>> = BTreeSet::new();
        if self.evaluator.is_in_use() {
            stale.extend(sources::changed_devices(page, self.evaluator.rules().read_twins()));
            stale.retain(|id| self.evaluator.follows(id));
            stale.extend(
                sources::connected_devices(page).into_iter().filter(|id| self.evaluator.is_unused(id)),
            );
        }
        for sent in &messages {
            if has_rules && self.evaluator.lacks_facts(sent.device()) {
                stale.insert(sent.device().into());
            }
        }
        let stale: Vec<Arc<str>> = stale.into_iter().collect();
        self.refresh(&stale).await?;
        Ok(messages)
    }

    /// A message with many readings can take several entries.
    async fn evaluate_message(&mut self, sent: &Sent) -> Result<(), AskError> {
        let (id, at_ms) = (sent.device(), sent.message.enqueued.0);
        self.move_to(sent.message.offset);
        self.advance(at_ms).await?;
        consume_budget().await;
        let Some(mut progress) = self.evaluator.read(id, &sent.message) else { return Ok(()) };
        let rules = self.evaluator.rules();
        if let Some((rule, index)) = &self.next_reading {
            progress.skip(|position, reading| (&rules.all[position].name, reading) < (rule, *index));
        }
        while !self.evaluator.on_message(id, at_ms, &mut progress) {
            let rules = self.evaluator.rules();
            let next = progress.next();
            self.next_reading = next.map(|(position, index)| (rules.all[position].name.clone(), index));
            self.commit(Vec::new()).await?;
        }
        Ok(())
    }

    fn move_to(&mut self, next: Offset) {
        if next != self.next {
            (self.next, self.next_reading) = (next, None);
        }
    }

    async fn evaluate(&mut self, page: &Page) -> Result<(), AskError> {
        let has_rules = !self.evaluator.rules().is_empty();
        let (reader, read_at) = (|| ReaderId::new(ReaderKind::AlarmRules, ""), Instant::now());
        if has_rules && page.skipped > 0 {
            losses::record(&*self.cluster, &reader(), self.partition, page.asked..page.first).await?;
        }
        if self.partition.is_of_devices() {
            for sent in &self.device_messages(page, has_rules).await? {
                if has_rules {
                    self.evaluate_message(sent).await?;
                }
                self.activity.note(sent);
            }
        } else {
            let rules = self.evaluator.rules();
            for sent in &sources::topic_messages(page, |topic| rules.read_topic(topic)) {
                self.evaluate_message(sent).await?;
            }
        }
        self.move_to(page.next);
        if has_rules {
            self.unsaved_bytes += page.batches.iter().map(|stored| stored.batch.len() as u64).sum::<u64>();
            losses::withdraw(&*self.cluster, reader, self.partition, page.first..page.next, read_at).await;
        }
        let read = page.batches.last().map(|batch| batch.enqueued);
        let since = self.behind.map_or_else(Instant::now, |(since, _)| since);
        self.behind = read.filter(|_| page.lag > 0).map(|read| (since, read));
        // Other records show that the hub was running, too. A busy log may have no other source of time.
        if let Some(read) = read.filter(|_| has_rules && self.behind.is_some()) {
            self.advance(read.0).await?;
        }
        Ok(())
    }

    /// Moves the time, and fires the timers that have ended. Their devices are read again first.
    async fn advance(&mut self, to_ms: u64) -> Result<(), AskError> {
        self.evaluator.advance(to_ms);
        loop {
            let due = self.evaluator.due(LOOKUPS_MAX);
            if due.is_empty() {
                return Ok(());
            }
            self.refresh(&due).await?;
            for id in &due {
                while !self.evaluator.fire(id) {
                    self.commit(Vec::new()).await?;
                }
            }
        }
    }

    async fn refresh(&mut self, ids: &[Arc<str>]) -> Result<(), AskError> {
        if !self.partition.is_of_devices() {
            for id in ids {
                self.update_facts(id, Some(self.evaluator.rules().topic_facts(id))).await?;
            }
            return Ok(());
        }
        for ids in ids.chunks(LOOKUPS_MAX) {
            let views = sources::look_up_all(&*self.devices, self.partition, ids).await?;
            for (id, view) in ids.iter().zip(&views) {
                self.update(id, view.as_ref()).await?;
            }
        }
        Ok(())
    }

    async fn update(&mut self, id: &str, view: Option<&DeviceView>) -> Result<(), AskError> {
        self.update_facts(id, view.map(|view| self.facts(view))).await
    }

    async fn update_facts(&mut self, id: &str, facts: Option<Facts>) -> Result<(), AskError> {
        consume_budget().await;
        let clock_ms = self.devices.now_ms();
        self.evaluator.set_facts(id, facts, clock_ms);
        while !self.evaluator.apply_facts(id, clock_ms) {
            self.commit(Vec::new()).await?;
        }
        Ok(())
    }

    fn facts(&self, view: &DeviceView) -> Facts {
        let last_message_ms = view.last_message_ms.max(self.activity.last_ms(&view.device.key.device));
        Facts { last_message_ms, ..self.evaluator.rules().facts(view) }
    }
}

/// Storing.
impl Monitor {
    /// Returns whether there were any changes.
    async fn commit_changes(&mut self) -> Result<bool, AskError> {
        let has_changes = self.evaluator.ledger().unstored_ops() > 0;
        if has_changes {
            self.commit(Vec::new()).await?;
        }
        Ok(has_changes)
    }

    async fn commit(&mut self, times: Vec<ActivityTime>) -> Result<(), AskError> {
        let Changes { mut ops, new_documents, events } = self.evaluator.take_changes();
        while events.len() > FEW_EVENTS && self.outbox_events().await? > OUTBOX_EVENTS_MAX {
            sleep(OUTBOX_DELAY).await;
        }
        if !times.is_empty() {
            ops.push(Op::NoteActivity(NoteActivity { times }));
        }
        let head = Head {
            next: self.next.0,
            activity_from: self.activity.first_unstored().unwrap_or(self.next).0,
            saved_ms: self.devices.now_ms(),
            setting_version: self.setting_version,
            rules: self.evaluator.rules().versions(),
            timeline: self.evaluator.timeline.clone(),
            topics: self.partition.number_of_topics(),
            next_reading: self.next_reading.clone(),
            counts: self.evaluator.counts(),
        };
        let guard =
            HEADS.operation(&head_key(self.partition), Condition::at_version(self.version), Some(&head));
        // A new head always has room, but it may take the room of an incident.
        let new_documents = new_documents + u32::from(self.version == 0 && new_documents > 0);
        let bulk = GuardedBulk { new_documents, ..GuardedBulk::new(Op::PutDocument(guard), ops) };
        let replies = self.devices.change(self.home, Op::GuardedBulk(bulk)).await?.replies;
        if let Some(error) = replies.iter().find_map(|reply| reply.error.clone()) {
            return Err(AskError::Refused(error));
        }
        self.version = replies.first().map_or(0, |reply| reply.number);
        (self.stored, self.unsaved_bytes) = (head, 0);
        for change in events {
            metrics::counter!("fleetline_alarm_events_total", "type" => change.name()).increment(1);
        }
        self.update_limits();
        Ok(())
    }

    async fn outbox_events(&self) -> Result<u64, AskError> {
        let answer = answered(self.devices.ask(self.home, DeviceRequest::Head(true)).await?)?;
        Ok(answer.head.map_or(0, |head| head.outbox_next.saturating_sub(head.outbox_done)))
    }

    /// Fails if another monitor has written since. Returns the end of the home's log. With `lately`, no quorum confirms either.
    async fn confirm_head(&self, lately: bool) -> Result<Offset, AskError> {
        let ask = AskDocuments { lately, ..AskDocuments::one(HEADS.name(&head_key(self.partition))) };
        let answer = answered(self.devices.ask(self.home, DeviceRequest::Documents(ask)).await?)?;
        if answer.documents.first().map_or(0, |document| document.row.version) != self.version {
            let reason = "another monitor has changed the alarms".to_owned();
            return Err(HubError::Busy { reason, retry_after_ms: 100 }.into());
        }
        Ok(Offset(answer.end))
    }
}
