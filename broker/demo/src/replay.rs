//! Replays the recording, with one connection per aircraft in flight and one message per row.
//!
//! ```text
//! ticks ─► Clock ─► current position ─► one task per flight: register, log in, wait until a row is due, publish,
//!   ▲                                   wait for the acknowledgement; disconnect after the last row
//!   └── lag: the age of the oldest row that is due and not acknowledged
//! ```
//!
//! Invariants:
//! 1. Nothing queues. A flight sends a row only after the previous row was acknowledged, and the clock pauses when a flight
//!    lags too far.
//! 2. A row is resent until it is acknowledged, unless the hub rejects the device.
//! 3. An aircraft has one connection. Its next flight starts when the previous flight has ended.
//! 4. At the end, every sent row is acknowledged. Dropping the position's sender ends each flight between two rows.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fleetline_dps::keys::registration_token;
use fleetline_dps::names::Address;
use fleetline_iothub::bag::{self, SystemProperty};
use fleetline_iothub::sas::generate_token;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, sleep, timeout};

use crate::clock::{Clock, Moment};
use crate::connector::{Connector, HubAccess};
use crate::mqtt::{Login, MqttError, Session};
use crate::recording::{Flight, Recording};

/// The resolution of the replay clock.
const TICK: Duration = Duration::from_millis(50);
/// The maximum number of concurrent connections, in case the recording is very large.
const FLIGHTS_MAX: usize = 2000;
/// The first and the longest wait before an aircraft connects again.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));
/// How long a connection may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a token is valid. Each connection gets a new token.
const TOKEN_LIFETIME: Duration = Duration::from_secs(3600);
/// How long an error stays in the status line.
const ERROR_DISPLAY_TIME: Duration = Duration::from_secs(30);
/// How long flights may wait for their last acknowledgement at the end.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The totals of the replay.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    /// Messages that the hub has acknowledged.
    pub(crate) acknowledged: AtomicU64,
    /// Connections that were accepted.
    pub(crate) connects: AtomicU64,
    /// Connections that ended before their flight did.
    pub(crate) breaks: AtomicU64,
    /// Flights that the hub refused.
    pub(crate) refused: AtomicU64,
    /// The last error, and its time.
    last_error: Mutex<Option<(Instant, String)>>,
}

impl Counters {
    fn note(&self, device: &str, error: &MqttError) {
        let text = format!("{device}: {error}");
        *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) = Some((Instant::now(), text));
    }

    /// The last error, if it is recent.
    pub(crate) fn last_error(&self) -> Option<String> {
        let last = self.last_error.lock().unwrap_or_else(PoisonError::into_inner);
        last.as_ref().filter(|(at, _)| at.elapsed() < ERROR_DISPLAY_TIME).map(|(_, text)| text.clone())
    }
}

/// The state of the replay after a tick.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct View {
    /// The recording's time.
    pub(crate) moment: Moment,
    /// Aircraft in flight.
    pub(crate) in_air: usize,
    /// How far the hub lags.
    pub(crate) lag: Duration,
    /// Whether the clock is paused for the hub.
    pub(crate) waits: bool,
}

/// A replay that runs.
pub(crate) struct Replay<D> {
    recording: Arc<Recording>,
    ground: Arc<HubAccess<D>>,
    counters: Arc<Counters>,
    clock: Clock,
    speed: f64,
    moment: watch::Sender<Moment>,
    /// By device: the time of the next row that isn't acknowledged.
    in_air: BTreeMap<String, Arc<AtomicU64>>,
    tasks: JoinSet<String>,
    /// The index of the next flight to start.
    next: usize,
    view: watch::Sender<View>,
}

impl<D: Connector> Replay<D> {
    /// Continues at the clock's position. Flights that are in the air at that time start in the middle.
    pub(crate) fn new(
        recording: Arc<Recording>,
        ground: Arc<HubAccess<D>>,
        clock: Clock,
        speed: f64,
        counters: Arc<Counters>,
    ) -> Replay<D> {
        let now = clock.now();
        let view = View { moment: now, ..View::default() };
        let mut replay = Replay {
            recording: recording.clone(),
            ground,
            counters,
            clock,
            speed,
            moment: watch::Sender::new(now),
            in_air: BTreeMap::new(),
            tasks: JoinSet::new(),
            next: recording.flights.partition_point(|flight| flight.begin() < now.place),
            view: watch::Sender::new(view),
        };
        for (index, flight) in recording.flights.iter().enumerate().take(replay.next) {
            if flight.end() >= now.place && !replay.in_air.contains_key(&flight.device) {
                replay.begin(index, now.place);
            }
        }
        replay
    }

    /// A receiver of the replay's state.
    pub(crate) fn view(&self) -> watch::Receiver<View> {
        self.view.subscribe()
    }

    /// Replays until `stop`, and then waits for the pending acknowledgements. Returns the final position.
    pub(crate) async fn run(mut self, stop: impl Future<Output = ()>) -> Moment {
        let mut stop = std::pin::pin!(stop);
        let mut ticks = tokio::time::interval(TICK);
        // If the process gets no CPU for a second, don't send that second's rows at once.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last = Instant::now();
        loop {
            tokio::select! {
                () = &mut stop => break,
                now = ticks.tick() => {
                    // Use the tick's time, which also advances with the paused clock of tests.
                    let passed = now.saturating_duration_since(last).min(TICK * 4);
                    last = now;
                    self.tick(passed);
                }
            }
        }
        self.land().await
    }

    fn tick(&mut self, passed: Duration) {
        while let Some(ended) = self.tasks.try_join_next() {
            self.ended(ended);
        }
        let lag = self.lag();
        let waits = self.clock.advance(passed, lag, self.in_air.is_empty());
        let now = self.clock.now();
        if now.round != self.moment.borrow().round {
            self.next = 0;
        }
        // Most ticks have no row that is due, so they wake no flight.
        let is_due = self.oldest_open_row().is_some_and(|at| at <= now.place);
        self.moment.send_if_modified(|moment| {
            *moment = now;
            is_due
        });
        while let Some(flight) = self.recording.flights.get(self.next)
            && flight.begin() <= now.place
            && !self.in_air.contains_key(&flight.device)
            && self.in_air.len() < FLIGHTS_MAX
        {
            self.begin(self.next, 0);
            self.next += 1;
        }
        self.view.send_replace(View { moment: now, in_air: self.in_air.len(), lag, waits });
    }

    /// The time of the oldest row of the aircraft in flight that isn't acknowledged.
    fn oldest_open_row(&self) -> Option<u64> {
        self.in_air.values().map(|at| at.load(Ordering::Relaxed)).min()
    }

    /// How long the oldest row has been due.
    fn lag(&self) -> Duration {
        let unsent = self.recording.flights.get(self.next).map(Flight::begin);
        let open = self.oldest_open_row().into_iter().chain(unsent).min();
        let behind = open.map_or(0, |at| self.clock.now().place.saturating_sub(at));
        Duration::from_secs_f64(behind as f64 / 1000.0 / self.speed)
    }

    /// Starts a flight at its first row that isn't before `from`.
    fn begin(&mut self, index: usize, from: u64) {
        let Some(flight) = self.recording.flights.get(index) else { return };
        let first = flight.points.partition_point(|point| point.at < from);
        let open = Arc::new(AtomicU64::new(flight.points.get(first).map_or(u64::MAX, |point| point.at)));
        self.in_air.insert(flight.device.clone(), open.clone());
        let recording = self.recording.clone();
        let ground = self.ground.clone();
        let counters = self.counters.clone();
        let round = self.clock.now().round;
        let moment = self.moment.subscribe();
        self.tasks.spawn(async move {
            let flight = &recording.flights[index];
            let mut pilot = FlightTask {
                flight,
                ground: ground.as_ref(),
                counters: &counters,
                round,
                moment,
                next: first,
                open,
            };
            pilot.fly().await;
            flight.device.clone()
        });
    }

    fn ended(&mut self, ended: Result<String, tokio::task::JoinError>) {
        match ended {
            Ok(device) => drop(self.in_air.remove(&device)),
            Err(error) => tracing::error!(%error, "a flight's task failed"),
        }
    }

    /// Waits until every flight has its last acknowledgement.
    async fn land(mut self) -> Moment {
        let now = self.clock.now();
        drop(self.moment);
        let landed = async { while self.tasks.join_next().await.is_some() {} };
        if timeout(DRAIN_TIMEOUT, landed).await.is_err() {
            tracing::warn!("some messages were not acknowledged in time");
        }
        self.tasks.shutdown().await;
        now
    }
}

/// The task that replays one flight.
struct FlightTask<'a, D> {
    flight: &'a Flight,
    ground: &'a HubAccess<D>,
    counters: &'a Counters,
    round: u64,
    moment: watch::Receiver<Moment>,
    /// The next row.
    next: usize,
    /// The time of the next row.
    open: Arc<AtomicU64>,
}

/// The replay has ended.
struct ReplayEnded;

impl<D: Connector> FlightTask<'_, D> {
    async fn fly(&mut self) {
        let mut wait = BACKOFF.0;
        loop {
            let before = self.next;
            match self.connected().await {
                Ok(()) => return,
                Err(error @ (MqttError::Refused(_) | MqttError::NotProvisioned(_) | MqttError::NoKey)) => {
                    self.counters.refused.fetch_add(1, Ordering::Relaxed);
                    return self.counters.note(&self.flight.device, &error);
                }
                Err(error) => {
                    self.counters.breaks.fetch_add(1, Ordering::Relaxed);
                    self.counters.note(&self.flight.device, &error);
                }
            }
            wait = if self.next > before { BACKOFF.0 } else { (wait * 2).min(BACKOFF.1) };
            tokio::select! {
                () = sleep(wait) => {}
                _ = self.moment.wait_for(|_| false) => return,
            }
        }
    }

    /// One connection: from the login to the last row, or to the end of the replay.
    async fn connected(&mut self) -> Result<(), MqttError> {
        let mut session = self.log_in().await?;
        self.counters.connects.fetch_add(1, Ordering::Relaxed);
        let topic = topic(&self.flight.device);
        while let Some(point) = self.flight.points.get(self.next) {
            let due = Moment { round: self.round, place: point.at };
            let waited = tokio::select! {
                moment = self.moment.wait_for(|now| *now >= due) => moment.map(drop).map_err(|_| ReplayEnded),
                error = session.idle() => return Err(error),
            };
            if waited.is_err() {
                break;
            }
            session.publish(&topic, self.flight.body(point).to_string().as_bytes()).await?;
            self.counters.acknowledged.fetch_add(1, Ordering::Relaxed);
            self.next += 1;
            let open = self.flight.points.get(self.next).map_or(u64::MAX, |point| point.at);
            self.open.store(open, Ordering::Relaxed);
        }
        session.close().await;
        Ok(())
    }

    async fn dial(&self) -> Result<D::Stream, MqttError> {
        Ok(timeout(CONNECT_TIMEOUT, self.ground.dial.dial()).await.map_err(|_| MqttError::Silent)??)
    }

    /// Registers the aircraft, as firmware does at each start, and connects it with the same key.
    async fn log_in(&self) -> Result<Session<D::Stream>, MqttError> {
        let hub = &self.ground.hub;
        let device = &self.flight.device;
        let Some(key) = self.ground.keys.get(device) else {
            return Err(MqttError::NoKey);
        };
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let expiry = (now + TOKEN_LIFETIME).as_secs();
        let address = Address { scope: self.ground.scope.clone(), registration_id: device.clone() };
        Session::register(self.dial().await?, &address, &registration_token(&address, key, expiry)).await?;
        let token = generate_token(&format!("{hub}/devices/{device}"), key, expiry, None);
        Session::open(self.dial().await?, &Login { hub, device, token: &token }).await
    }
}

/// The topic for a device's JSON telemetry.
fn topic(device: &str) -> String {
    let mut topic = format!("devices/{device}/messages/events/");
    let properties =
        [(SystemProperty::ContentType, "application/json"), (SystemProperty::ContentEncoding, "utf-8")];
    bag::write(&mut topic, &properties, &[]);
    topic
}

#[cfg(test)]
mod tests;
