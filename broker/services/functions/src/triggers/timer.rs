//! Timers: each tick runs once in the whole cluster.
//!
//! ```text
//! document   fn/t/<app>/<function>     {"tick","last","node","run","startedMs","done"}
//! ```
//!
//! Nodes take a tick by compare-and-set of that document, in the order of their rank. The first node tries at the
//! tick's time and the others a little later, so usually only one node writes. The winner runs the function, renews
//! its lease during all retries, and then marks the tick as done. Another node takes over a tick whose node has gone
//! or whose lease has expired. A node that can't run the function returns the tick. So a tick runs at least once, and
//! exactly once if nothing fails.
//!
//! If the timer is monitored, the ticks that were missed during an outage become one late run (`IsPastDue`). A changed
//! schedule has missed nothing from before its change.

use std::sync::Arc;
use std::time::Duration;

use fleetline_iothub::time::format_time;
use fleetline_runtime::{Codec, Table};
use fleetline_types::{NodeId, PartitionId, partition_of_key};
use fleetline_worker::{FunctionError, LogLevel, RetryContext, Value};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::app::{App, CallError, Crashes, InvokeOptions};
use crate::config::retry;
use crate::config::spec::{FunctionSpec, TimerTrigger};
use crate::error::FunctionsError;
use crate::ids::guid_of;
use crate::triggers::direct::{Call, call};
use crate::triggers::stream::{Stop, rank};

/// The longest delay between the attempts of two consecutively ranked nodes.
const RANK_DELAY: Duration = Duration::from_secs(2);
/// The longest sleep between two checks, because the wall clock can jump.
const SLEEP_MAX: Duration = Duration::from_secs(30);
/// How often a tick that another node is running is checked.
const TICK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Stands for no node in a tick that was given back.
const NOBODY: u64 = 0;
/// A run that starts so much later than its tick is late.
const LATE_MS: u64 = 2_000;

/// The last tick of each timer, by `<app>/<function>`.
pub(crate) const TIMERS: Table<TimerRow> = Table::new("fn/t/", Codec::json()).ignoring_undecodable();

/// The stored state of a timer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct TimerRow {
    /// The tick that was taken last.
    tick: u64,
    /// When a run was started before that; 0 for never.
    last: u64,
    node: u64,
    /// The ID of the node's process.
    run: String,
    started_ms: u64,
    done: bool,
    /// The tick was late when it was taken.
    late: bool,
    /// The ID of the schedule that the tick belongs to. It is empty in rows of earlier releases.
    #[serde(skip_serializing_if = "String::is_empty")]
    schedule: String,
}

struct Timer {
    app: Arc<App>,
    spec: Arc<FunctionSpec>,
    trigger: TimerTrigger,
    key: String,
    /// The full name of the document, which ranks the nodes.
    document: String,
    partition: PartitionId,
    /// When this node started the timer.
    since_ms: u64,
    /// The last tick that finished on this node. Its completion may not have been stored.
    ended: Option<u64>,
    /// The version of a document whose tick is too far in the future, and the time from which this node overrides it.
    ahead: Option<(u64, u64)>,
}

/// How the run of a tick came to its end.
enum Ended {
    /// It succeeded, or was given up.
    Done,
    /// Other nodes can run the function, this one can't.
    Unable,
    /// The timer had to stop, or another node has taken the tick.
    Left,
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The partition and the key of a timer's document.
pub(crate) fn locate(app: &str, function: &str, partitions: u32) -> (PartitionId, String) {
    let key = format!("{app}/{function}");
    (partition_of_key(TIMERS.name(&key).as_bytes(), partitions), key)
}

/// Fires a timer until it has to stop.
pub(crate) async fn run(app: Arc<App>, spec: Arc<FunctionSpec>, trigger: TimerTrigger, mut stop: Stop) {
    let (partition, key) = locate(&app.name, &spec.name, app.core.devices.partitions());
    let document = TIMERS.name(&key);
    let since_ms = app.core.now_ms();
    let mut timer =
        Timer { app, spec, trigger, key, document, partition, since_ms, ended: None, ahead: None };
    let mut delays = timer.app.core.retry();
    while !stop.is_set() {
        let wait = match timer.look(&mut stop).await {
            Ok(wait) => {
                delays.reset();
                wait
            }
            Err(error) => {
                tracing::debug!(timer = timer.document, %error, "timer");
                delays.next_delay()
            }
        };
        if !stop.sleep(wait.min(SLEEP_MAX)).await {
            return;
        }
    }
}

/// A call outside of the timer's schedule.
pub(crate) fn unscheduled_call(app: &App, trigger: &TimerTrigger) -> Call {
    let row = TimerRow { tick: app.core.now_ms(), ..TimerRow::default() };
    tick_call(app.core.guid(), trigger, &row)
}

fn tick_call(id: String, trigger: &TimerTrigger, row: &TimerRow) -> Call {
    let next = trigger.schedule.next(row.tick);
    let moment = |ms: u64| if ms == 0 { "0001-01-01T00:00:00Z".to_owned() } else { format_time(ms) };
    let value = json!({
        "Schedule": { "AdjustForDST": true },
        "ScheduleStatus": {
            "Last": moment(row.last),
            "LastUpdated": moment(row.last),
            "Next": next.map(format_time),
        },
        "IsPastDue": row.late,
    });
    let body = value.as_object().cloned().unwrap_or_default();
    Call { id, value: Value::json(&value), body, ..Call::default() }
}

impl Timer {
    /// Takes and runs a tick that is due. Returns the time until the next check.
    async fn look(&mut self, stop: &mut Stop) -> Result<Duration, FunctionsError> {
        let core = self.app.core.clone();
        let alive = core.cluster.alive();
        let place = rank(&self.document, core.cluster.node(), &alive) as u64;
        let is_unable = self.is_unable();
        let Some((row, version)) = self.read().await? else {
            return if is_unable { Ok(TICK_POLL_INTERVAL) } else { self.begin(stop).await };
        };
        let now = core.now_ms();
        if !row.done {
            let is_mine = row.run == core.run;
            if is_mine && self.ended == Some(row.tick) {
                self.write(&TimerRow { done: true, ..row }, version).await?;
                return Ok(Duration::ZERO);
            }
            let is_gone =
                !alive.contains(&NodeId(row.node)) || (row.node == core.cluster.node().0 && !is_mine);
            let is_over = now >= row.started_ms.saturating_add(millis(self.silence_max()));
            // If this process left the tick unfinished, a change of the app has cancelled it.
            if !is_unable && (is_gone || is_over || is_mine) {
                let again =
                    TimerRow { late: true, schedule: row.schedule, ..self.taken(row.tick, row.last, now) };
                return self.fire(again, version, stop).await;
            }
            return Ok(TICK_POLL_INTERVAL);
        }
        if is_unable {
            return Ok(SLEEP_MAX);
        }
        let is_deployed_since = row.tick < self.app.deployed_ms && self.app.deployed_ms <= now;
        if self.trigger.on_startup && is_deployed_since {
            let startup = self.taken(now, row.started_ms, now);
            return self.fire(startup, version, stop).await;
        }
        let from = self.count_from(row.tick, version, now, alive.len());
        // A future tick may be correct if this node's clock is slow. Then another node changes it at the next tick.
        let due = self.trigger.schedule.latest(from, now);
        let Some((tick, missed)) = due.filter(|(_, missed)| from == row.tick || *missed > 1) else {
            // An interval counts from the last tick, however long its run took.
            let Some(next) = self.trigger.schedule.next(due.map_or(from, |(tick, _)| tick)) else {
                return Ok(SLEEP_MAX);
            };
            let ready = next + self.rank_delay_ms(next, alive.len()) * place;
            return Ok(Duration::from_millis(ready.saturating_sub(now).max(1)));
        };
        let stagger = self.rank_delay_ms(tick, alive.len()) * place;
        let ready = tick + stagger;
        if now < ready {
            return Ok(Duration::from_millis(ready - now));
        }
        let late = missed > 1 || now - tick >= LATE_MS + stagger;
        let is_changed = !row.schedule.is_empty() && row.schedule != self.trigger.schedule_id;
        if (late && !self.trigger.monitored) || (is_changed && tick < self.since_ms) {
            // An unmonitored timer skips missed ticks, and a new schedule skips those from before its time.
            let skipped = TimerRow { done: true, ..self.taken(tick, row.last, row.started_ms) };
            self.write(&skipped, version).await?;
            return Ok(Duration::ZERO);
        }
        let last = row.started_ms;
        self.fire(TimerRow { late, ..self.taken(tick, last, now) }, version, stop).await
    }

    /// The delay between two ranks. Every node gets its turn before the next tick, because only the last one may have a worker.
    fn rank_delay_ms(&self, tick: u64, nodes: usize) -> u64 {
        let interval = self.trigger.schedule.next(tick).map_or(u64::MAX, |next| next.saturating_sub(tick));
        millis(RANK_DELAY).min(interval / nodes.max(1) as u64)
    }

    /// The time from which ticks are due, normally the last tick. A stored tick beyond the next occurrence was written
    /// by a fast clock, and could block the timer for a year. In that case ticks count from now, after the other nodes
    /// have had time to act.
    fn count_from(&mut self, tick: u64, version: u64, now: u64, nodes: usize) -> u64 {
        if self.trigger.schedule.next(now).is_none_or(|next| tick <= next) {
            self.ahead = None;
            return tick;
        }
        let known = self.ahead.filter(|(seen, _)| *seen == version);
        let since = known.map_or(now + millis(RANK_DELAY) * nodes as u64, |(_, since)| since);
        self.ahead = Some((version, since));
        since
    }

    /// Whether other nodes should do what this one can't.
    fn is_unable(&self) -> bool {
        self.app.core.cluster.alive().len() > 1 && self.app.is_unable(&self.spec.name)
    }

    /// How long a running tick may go without renewal before another node takes it.
    fn silence_max(&self) -> Duration {
        self.app.host.function_timeout + self.app.core.options.timer_grace
    }

    /// Creates the timer's document. Ticks count from now.
    async fn begin(&mut self, stop: &mut Stop) -> Result<Duration, FunctionsError> {
        let now = self.app.core.now_ms();
        let row = TimerRow { done: !self.trigger.on_startup, ..self.taken(now, 0, 0) };
        let version = self.write(&row, 0).await?;
        match (self.trigger.on_startup, version) {
            (true, Some(version)) => self.fire(TimerRow { started_ms: now, ..row }, version, stop).await,
            _ => Ok(Duration::ZERO),
        }
    }

    fn taken(&self, tick: u64, last: u64, now: u64) -> TimerRow {
        let core = &self.app.core;
        TimerRow {
            tick,
            last,
            node: core.cluster.node().0,
            run: core.run.clone(),
            started_ms: now,
            done: false,
            late: false,
            schedule: self.trigger.schedule_id.clone(),
        }
    }

    /// Takes a tick, and runs it when nobody else was faster.
    async fn fire(
        &mut self,
        row: TimerRow,
        version: u64,
        stop: &mut Stop,
    ) -> Result<Duration, FunctionsError> {
        let Some(mut version) = self.write(&row, version).await? else {
            return Ok(Duration::ZERO);
        };
        let ended = tokio::select! {
            ended = self.run(&row, stop) => ended,
            () = self.keep(&row, &mut version) => Ended::Left,
        };
        let left = match ended {
            Ended::Left => return Ok(Duration::ZERO),
            Ended::Unable => TimerRow { node: NOBODY, run: String::new(), ..row },
            Ended::Done => {
                self.ended = Some(row.tick);
                TimerRow { done: true, ..row }
            }
        };
        self.write(&left, version).await?;
        Ok(Duration::ZERO)
    }

    /// Renews the lease of a running tick. Returns when another node has taken the tick.
    async fn keep(&self, row: &TimerRow, version: &mut u64) {
        loop {
            tokio::time::sleep(self.silence_max() / 3).await;
            let renewed = TimerRow { started_ms: self.app.core.now_ms(), ..row.clone() };
            match self.write(&renewed, *version).await {
                Ok(Some(now)) => *version = now,
                Ok(None) => return,
                // Without a leader nobody else can take it either.
                Err(error) => {
                    tracing::debug!(timer = self.document, %error, "a running tick can't be renewed")
                }
            }
        }
    }

    /// Runs the function for a tick, with its retries.
    async fn run(&self, row: &TimerRow, stop: &mut Stop) -> Ended {
        let core = &self.app.core;
        // The ID is the same on every node that runs this tick.
        let id = guid_of(&["timer", &self.app.name, &self.spec.name, &row.tick.to_string()]);
        let policy = self.spec.metadata.retry;
        let mut count = 0;
        let mut crashes = Crashes::default();
        let mut delays = core.retry();
        let mut last: Option<FunctionError> = None;
        loop {
            let retry = policy.map(|policy| RetryContext {
                count,
                max: retry::max_on_wire(policy),
                error: last.clone(),
            });
            let terms = InvokeOptions { apart: crashes.is_isolated(), ..InvokeOptions::default() };
            let tick = Call { retry, terms, ..tick_call(id.clone(), &self.trigger, row) };
            let outcome = call(&self.app, &self.spec, tick).await;
            crashes.note(&outcome);
            let wait = match outcome {
                Ok(_) => return Ended::Done,
                Err(CallError::NotRun(_)) if self.is_unable() => return Ended::Unable,
                Err(CallError::NotRun(_)) => delays.next_delay(),
                Err(CallError::Crashed { reason, .. }) if crashes.caused() >= core.options.crashes_max => {
                    return self.give_up(&reason);
                }
                Err(CallError::Crashed { .. }) => delays.next_delay(),
                Err(CallError::Refused(reason) | CallError::OutputRejected(reason)) => {
                    return self.give_up(&reason);
                }
                Err(error) => {
                    let error = error.into_failure();
                    count += 1;
                    let Some(wait) = retry::wait(policy, count, 0.0) else {
                        return self.give_up(&error.message);
                    };
                    last = Some(error);
                    wait
                }
            };
            if !stop.sleep(wait).await {
                return Ended::Left;
            }
        }
    }

    /// Gives up the tick after its last attempt.
    fn give_up(&self, reason: &str) -> Ended {
        let text = format!("the timer's run is given up: {reason}");
        self.app.core.say(&self.app.name, &self.spec.name, LogLevel::Error, text);
        Ended::Done
    }

    async fn read(&self) -> Result<Option<(TimerRow, u64)>, FunctionsError> {
        let stored = TIMERS.get(self.app.core.devices.as_ref(), self.partition, &self.key).await?;
        // A document that can't be decoded counts as a finished tick, so that the timer continues.
        let row = stored.value.unwrap_or(TimerRow { done: true, ..TimerRow::default() });
        Ok((stored.version != 0).then_some((row, stored.version)))
    }

    /// Writes the row over the version `expected`. Returns the new version, or `None` if another node was faster.
    async fn write(&self, row: &TimerRow, expected: u64) -> Result<Option<u64>, FunctionsError> {
        let devices = self.app.core.devices.as_ref();
        Ok(TIMERS.put(devices, self.partition, &self.key, expected, Some(row)).await?.version())
    }
}
