//! The hub's time, which timestamps entries and expires messages, locks and timers, and the time for credentials.
//!
//! Both equal the machine's wall clock while that clock advances normally. A jump is not trusted immediately, because
//! it would expire messages and producers, and write future timestamps that later records cannot go back from. Validating
//! a credential stores nothing, so that time follows sooner. These rules hold for a jump of any size, in both directions:
//!
//! | | Hub time | Time for credentials |
//! |---|---|---|
//! | More than half of the nodes agree | their time, at once | their time, at once |
//! | No other node contradicts the clock | follows slowly, and completely after [`STEP_AFTER`] | follows after [`CREDENTIALS_AFTER`] |
//! | Another node contradicts it, without a majority | follows slowly | follows only forward |
//!
//! A clock that is wrong for ten seconds therefore moves the hub's time by a minute. A clock that was corrected, or
//! whose machine was suspended, is followed within minutes.
//!
//! At startup the downtime is unknown. Credentials are validated against the clock, and the hub's time trusts it up to
//! [`OFF_MAX`] after the last timestamp. A node that leads immediately could use a wrong time before its peers correct
//! it, and timestamps expire producers. The first record after a long pause therefore waits for the peers ([`stamp`]).
//!
//! `broker/node` creates one instance per node and reads all times from it. Not here: the age of records
//! (`record_age`) and timeouts, which both use monotonic time.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use fleetline_env::{Clock, Monotonic};
use fleetline_state::StateStore;
use fleetline_streams::StreamQuery;
use fleetline_types::{PartitionId, TimestampMs, mutant};
use parking_lot::Mutex;

/// How far apart clocks may be that agree.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(5);
/// How much a clock that agrees may go faster or slower than real time.
const DRIFT: f64 = 0.1;
/// How many seconds the hub's time goes towards the clock in each second, at the most.
const HASTE_MAX: f64 = 100.0;
/// How long a clock must run without another jump before the hub's time steps to it.
const STEP_AFTER: Duration = Duration::from_secs(180);
/// How long a clock must stay ahead, or behind, before it validates credentials. The rest of a minute is for closing
/// connections.
const CREDENTIALS_AFTER: Duration = Duration::from_secs(55);
/// How long the word of a majority holds.
const AGREEMENT_VALIDITY: Duration = Duration::from_secs(120);
/// How long after its start a machine may take to set its clock.
const CLOCK_SYNC_GRACE: Duration = Duration::from_secs(600);
/// The longest downtime for which the wall clock is trusted at startup.
const OFF_MAX: Duration = Duration::from_secs(90 * 24 * 60 * 60);
/// A timestamp that is more than this after the previous timestamp waits until other nodes have reported their
/// clocks.
const PAUSE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// How long after the start they may take for that.
const PEER_CLOCKS_TIMEOUT: Duration = Duration::from_secs(5);

/// A clock that follows the machine's.
#[derive(Debug)]
pub struct HubTime {
    clock: Arc<dyn Clock>,
    begun: (Monotonic, TimestampMs),
    state: Mutex<State>,
}

#[derive(Clone, Copy, Debug)]
struct State {
    /// The time since 1970 as far as real time explains it, when `at` was.
    known: Duration,
    at: Monotonic,
    /// Since when the clock has been elsewhere.
    apart: Option<Monotonic>,
    /// When a majority agreed last.
    agreed: Option<Monotonic>,
    /// When another node, without a majority, last showed a time nearer to the hub's time than to this clock.
    disputed: Option<Monotonic>,
    /// There is no other node.
    alone: bool,
    /// The clock's reading at the instant `at`.
    shown: Duration,
    /// Since when the clock has run without a jump.
    steady: Monotonic,
    /// The last timestamp, if the node started with a clock long before it, as on a machine without a real-time clock.
    unset_before: Option<Duration>,
    /// The time for credentials, when `at` was.
    credentials: Duration,
    /// Since when the clock has been ahead of that time (`Greater`) or behind it (`Less`).
    credentials_apart: Option<(Monotonic, Ordering)>,
}

fn is_near(one: Duration, other: Duration) -> bool {
    one.abs_diff(other) <= CLOCK_TOLERANCE
}

/// The planted bug: a month takes seven hours, and expired credentials are accepted meanwhile.
fn never_steps() -> bool {
    mutant("a corrected clock is followed only gradually")
}

fn timestamp(time: Duration) -> TimestampMs {
    TimestampMs(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

impl State {
    /// Advances both times to `now`, when the machine's clock shows `wall`.
    fn pass(&mut self, wall: Duration, now: Monotonic) {
        let passed = now.since(self.at);
        if !is_near(wall, self.shown.saturating_add(passed)) {
            self.steady = now;
        }
        (self.shown, self.at) = (wall, self.at.max(now));
        self.pass_hub_time(passed);
        self.pass_credentials(passed);
    }

    fn pass_hub_time(&mut self, passed: Duration) {
        let (wall, now) = (self.shown, self.at);
        self.known = self.known.saturating_add(passed);
        let haste = match self.apart.max(self.outvoted_until()) {
            _ if is_near(wall, self.known) => DRIFT,
            Some(since) if since > now => 0.0,
            since => since.map_or(0.0, |since| now.since(since).as_secs_f64()).clamp(DRIFT, HASTE_MAX),
        };
        let room = passed.mul_f64(haste);
        self.known = wall.clamp(self.known.saturating_sub(room), self.known.saturating_add(room));
        if !is_near(wall, self.known) && self.may_step() && !never_steps() {
            (self.known, self.unset_before) = (wall, None);
        }
        let follows = is_near(wall, self.known) || mutant("a clock that jumps is believed at once");
        self.apart = if follows { None } else { self.apart.or(Some(now)) };
    }

    /// Whether the clock has lasted, or has just been set to a time that a start would have trusted.
    fn may_step(&self) -> bool {
        let is_set = |last| self.shown.checked_sub(last).is_some_and(|downtime| downtime <= OFF_MAX);
        let since = self.steady.max(self.outvoted_until().unwrap_or_default());
        self.unset_before.is_some_and(is_set) || (self.at.since(since) >= STEP_AFTER && !self.is_disputed())
    }

    fn pass_credentials(&mut self, passed: Duration) {
        let (wall, now) = (self.shown, self.at);
        self.credentials = self.credentials.saturating_add(passed);
        if self.apart.is_some() && !is_near(wall, self.credentials) {
            let side = wall.cmp(&self.credentials);
            let since =
                self.credentials_apart.filter(|(_, known)| *known == side).map_or(now, |(since, _)| since);
            self.credentials_apart = Some((since, side));
            // Going back revives expired credentials, so other nodes have more to say about it.
            let (contradicted, is_held) = match side {
                Ordering::Less => (self.outvoted_until(), self.is_disputed()),
                _ => (self.agreed, false),
            };
            if is_held || now.since(since.max(contradicted.unwrap_or_default())) < CREDENTIALS_AFTER {
                return;
            }
        }
        (self.credentials, self.credentials_apart) = (wall, None);
    }

    fn outvoted_until(&self) -> Option<Monotonic> {
        self.agreed.map(|agreed| Monotonic(agreed.0 + AGREEMENT_VALIDITY))
    }

    fn is_disputed(&self) -> bool {
        self.disputed.is_some_and(|disputed| self.at.since(disputed) < AGREEMENT_VALIDITY)
    }

    /// How many seconds the clock is ahead of the hub's time; 0 while they agree.
    fn ahead_s(&self) -> f64 {
        if self.apart.is_some() { self.shown.as_secs_f64() - self.known.as_secs_f64() } else { 0.0 }
    }
}

impl HubTime {
    /// Creates the clock of a node whose partition rows are in `store`. Unreadable rows are ignored here, and fail
    /// later when they are needed.
    pub fn of_node(clock: Arc<dyn Clock>, store: &dyn StateStore, partitions: u32) -> HubTime {
        let heads = (0..partitions).filter_map(|id| StreamQuery::new(store, PartitionId(id)).head().ok());
        HubTime::new(clock, heads.map(|head| head.last_enqueued).max().unwrap_or_default())
    }

    /// A time that begins with what the clock shows. `last` is the last stamp that is known, 0 if there is none.
    pub fn new(clock: Arc<dyn Clock>, last: TimestampMs) -> HubTime {
        let latest = match last.0 {
            0 => Duration::MAX,
            last => Duration::from_millis(last).saturating_add(OFF_MAX),
        };
        let shown = Duration::from_millis(clock.wall().0);
        let known = shown.min(latest);
        let at = clock.monotonic();
        let begun = (at, timestamp(known));
        let last = Duration::from_millis(last.0);
        let state = State {
            known,
            at,
            apart: None,
            agreed: None,
            disputed: None,
            alone: false,
            shown,
            steady: at,
            unset_before: (shown.saturating_add(OFF_MAX) < last).then_some(last),
            credentials: shown,
            credentials_apart: None,
        };
        HubTime { state: Mutex::new(state), begun, clock }
    }

    /// The machine's wall clock, whether or not it is trusted.
    pub fn machine(&self) -> TimestampMs {
        self.clock.wall()
    }

    /// The time at which tokens, signed URLs and certificates are issued and validated.
    pub fn credential_time(&self) -> TimestampMs {
        let state = self.read();
        timestamp(if state.apart.is_some() && never_steps() { state.known } else { state.credentials })
    }

    /// A clock whose wall time is [`HubTime::credential_time`].
    pub fn for_credentials(self: &Arc<Self>) -> Arc<dyn Clock> {
        Arc::new(CredentialClock(self.clone()))
    }

    /// How many seconds the machine's clock is ahead of the hub's time, if the clock may be the one that is wrong: it
    /// has just jumped, or other nodes contradict it. It is 0 while the hub's time only catches up with a corrected clock.
    pub fn suspect_ahead_s(&self) -> f64 {
        let state = self.read();
        if state.credentials_apart.is_some() || state.is_disputed() { state.ahead_s() } else { 0.0 }
    }

    /// The start time of this process, while that time is unconfirmed: for a few minutes, or until a majority agrees.
    /// Expiry that is caused only by the apparent downtime should wait that long.
    pub fn doubted_start(&self) -> Option<TimestampMs> {
        let is_known = self.state.lock().agreed.is_some();
        let is_young = self.clock.monotonic().since(self.begun.0) < CLOCK_SYNC_GRACE;
        (is_young && !is_known).then_some(self.begun.1)
    }

    /// Hears what the clocks of nodes show now, this one's too, of a cluster with so many `members`. Gives whether
    /// most agree; one alone knows nothing better.
    pub fn hear(&self, mut shown: Vec<TimestampMs>, members: usize) -> bool {
        self.state.lock().alone = members == 1;
        if members < 2 {
            return false;
        }
        let majority = members / 2 + 1;
        shown.sort_unstable();
        let agree = |clocks: &&[TimestampMs]| {
            u128::from(clocks[majority - 1].0 - clocks[0].0) <= CLOCK_TOLERANCE.as_millis()
        };
        let Some(clocks) = shown.windows(majority).find(agree) else {
            let state = self.read();
            let disputes = |other: &TimestampMs| {
                let other = Duration::from_millis(other.0);
                other.abs_diff(state.known) < other.abs_diff(state.shown)
            };
            if state.apart.is_some() && shown.iter().any(disputes) {
                self.state.lock().disputed = Some(state.at);
            }
            return false;
        };
        let known = Duration::from_millis(clocks[majority / 2].0);
        let now = self.clock.monotonic();
        let mut state = self.state.lock();
        state.shown = state.shown.saturating_add(now.since(state.at));
        (state.known, state.credentials, state.at) = (known, known, now);
        (state.agreed, state.disputed, state.unset_before) = (Some(now), None, None);
        true
    }

    /// Reads the machine's clock, and returns the state at that moment.
    fn read(&self) -> State {
        let wall = Duration::from_millis(self.clock.wall().0);
        let now = self.clock.monotonic();
        let mut state = self.state.lock();
        let before = state.apart;
        state.pass(wall, now);
        let after = *state;
        drop(state);
        report(before, &after);
        after
    }
}

/// Logs the beginning and the end of a difference between the clock and the hub's time, and sets the metrics.
fn report(before: Option<Monotonic>, state: &State) {
    match (before, state.apart) {
        (None, None) => return,
        (None, Some(_)) => {
            metrics::counter!("fleetline_clock_jumps_total").increment(1);
            tracing::warn!(
                ahead_s = state.ahead_s(),
                "this machine's clock has jumped; the hub's clock does not follow the jump immediately"
            );
        }
        (Some(_), None) => tracing::info!("this machine's clock and the hub's time agree again"),
        (Some(_), Some(_)) => {}
    }
    metrics::gauge!("fleetline_clock_ahead_seconds").set(state.ahead_s());
}

impl Clock for HubTime {
    fn monotonic(&self) -> Monotonic {
        self.clock.monotonic()
    }

    fn wall(&self) -> TimestampMs {
        let state = self.read();
        timestamp(if state.apart.is_some() { state.known } else { state.shown })
    }

    fn is_doubted(&self) -> bool {
        let state = *self.state.lock();
        state.agreed.is_none()
            && !state.alone
            && self.clock.monotonic().since(self.begun.0) < PEER_CLOCKS_TIMEOUT
    }
}

/// See [`HubTime::for_credentials`].
#[derive(Debug)]
struct CredentialClock(Arc<HubTime>);

impl Clock for CredentialClock {
    fn monotonic(&self) -> Monotonic {
        self.0.monotonic()
    }

    fn wall(&self) -> TimestampMs {
        self.0.credential_time()
    }

    fn is_doubted(&self) -> bool {
        self.0.is_doubted()
    }
}

/// The timestamp for a record whose predecessor has the timestamp `last`. Returns immediately, unless the clock shows
/// a long pause that peers may still correct.
pub(crate) async fn stamp(clock: &dyn Clock, last: TimestampMs) -> TimestampMs {
    let asked = tokio::time::Instant::now();
    loop {
        let now = clock.wall();
        let paused = Duration::from_millis(now.0.saturating_sub(last.0));
        if last.0 == 0 || paused <= PAUSE_MAX || !clock.is_doubted() || asked.elapsed() >= PEER_CLOCKS_TIMEOUT
        {
            return now;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[cfg(test)]
mod tests {
    use fleetline_env::memory::ManualClock;

    use super::*;

    const START: u64 = 1_800_000_000_000;
    const MINUTE: u64 = 60_000;
    const DAY: u64 = 24 * 60 * MINUTE;

    fn begin() -> (ManualClock, HubTime) {
        let clock = ManualClock::new(TimestampMs(START));
        (clock.clone(), HubTime::new(Arc::new(clock), TimestampMs(0)))
    }

    /// Lets seconds pass, and gives how far the hub's time is ahead of the right one after them.
    fn pass(clock: &ManualClock, time: &HubTime, seconds: u64) -> i64 {
        for _ in 0..seconds * 2 {
            clock.advance(Duration::from_millis(500));
            time.wall();
        }
        time.wall().0 as i64 - (START as i64 + clock.monotonic().0.as_millis() as i64)
    }

    fn jump(clock: &ManualClock, by_ms: i64) {
        clock.set_wall(TimestampMs(clock.wall().0.saturating_add_signed(by_ms)));
    }

    /// A clock that is a little off, or is set by seconds, is what the hub goes by.
    #[test]
    fn a_usual_clock_is_followed() {
        let (clock, time) = begin();
        for seconds in 0..3600 {
            clock.advance(Duration::from_secs(1));
            jump(&clock, if seconds % 600 == 0 { 3000 } else { 5 });
            assert_eq!(time.wall(), clock.wall());
        }
    }

    /// A jump of years moves the hub by a minute in ten seconds, either way; set right again, nothing is left of it.
    #[test]
    fn a_short_jump_moves_little() {
        for years in [10, -10] {
            let (clock, time) = begin();
            assert_eq!(pass(&clock, &time, 60), 0);
            jump(&clock, years * 365 * DAY as i64);
            let moved = pass(&clock, &time, 10);
            assert!(moved.unsigned_abs() < MINUTE && moved.signum() == years.signum(), "{moved}");
            jump(&clock, -years * 365 * DAY as i64);
            assert_eq!(pass(&clock, &time, 60), 0);
        }
    }

    /// A machine has slept for a night: its clock insists, and is followed within minutes.
    #[test]
    fn a_clock_that_insists_is_followed() {
        let (clock, time) = begin();
        jump(&clock, 8 * 60 * MINUTE as i64);
        assert!(pass(&clock, &time, 60) < 60 * MINUTE as i64);
        assert_eq!(pass(&clock, &time, 9 * 60), 8 * 60 * MINUTE as i64);
    }

    /// A correction of any size, or a suspension, reaches credentials within a minute and the hub's time within minutes.
    #[test]
    fn a_corrected_clock_is_followed_whatever_the_step() {
        for days in [30, 365, 56 * 365, -30, -365, -56 * 365] {
            let (clock, time) = begin();
            pass(&clock, &time, 600);
            jump(&clock, days * DAY as i64);
            pass(&clock, &time, 56);
            assert_eq!(time.credential_time(), clock.wall(), "{days} days");
            assert_eq!(time.suspect_ahead_s(), 0.0, "{days} days");
            assert!(pass(&clock, &time, 120).unsigned_abs() < DAY / 4, "{days} days");
            assert_eq!(pass(&clock, &time, 5), days * DAY as i64);
        }
    }

    /// Brief jumps neither reject valid credentials nor revive expired ones, however often they happen.
    #[test]
    fn short_jumps_do_not_move_credentials() {
        let (clock, time) = begin();
        for years in [10, -10, 10, 10, -10, -10] {
            jump(&clock, years * 365 * DAY as i64);
            pass(&clock, &time, 50);
            assert_eq!(time.credential_time().0, START + clock.monotonic().0.as_millis() as u64);
            assert_eq!(time.suspect_ahead_s().signum() as i64, years.signum());
            jump(&clock, -years * 365 * DAY as i64);
            assert_eq!(pass(&clock, &time, 120), 0);
        }
    }

    /// A wrong jump just before the hub's time would step to a corrected clock doesn't become its target.
    #[test]
    fn only_a_steady_clock_is_stepped_to() {
        let (clock, time) = begin();
        jump(&clock, 30 * DAY as i64);
        pass(&clock, &time, 175);
        jump(&clock, 3650 * DAY as i64);
        assert!(pass(&clock, &time, 30) < DAY as i64);
        jump(&clock, -3650 * DAY as i64);
        assert_eq!(pass(&clock, &time, 181), 30 * DAY as i64);
    }

    /// The last record is years old, or was stamped while the clock was years ahead.
    #[test]
    fn credentials_follow_the_clock_from_the_start() {
        for last in [START - 365 * DAY, 1000, START + 730 * DAY] {
            let clock = ManualClock::new(TimestampMs(START));
            let time = Arc::new(HubTime::new(Arc::new(clock.clone()), TimestampMs(last)));
            assert_eq!((time.for_credentials().wall(), time.suspect_ahead_s()), (clock.wall(), 0.0));
            assert_eq!(pass(&clock, &time, 181), 0);
        }
    }

    /// A machine without a real-time clock starts in 1970. A plausible time is followed at once.
    #[test]
    fn an_unset_clock_is_followed_as_soon_as_it_is_set() {
        for (days, is_followed) in [(3, true), (3650, false)] {
            let clock = ManualClock::new(TimestampMs(20_000));
            let time = HubTime::new(Arc::new(clock.clone()), TimestampMs(START));
            pass(&clock, &time, 10);
            clock.set_wall(TimestampMs(START + days * DAY));
            assert_eq!([time.wall(), time.credential_time()].map(|it| it == clock.wall()), [is_followed; 2]);
        }
    }

    /// A clock that other nodes contradict stays suspect, and is never stepped to.
    #[test]
    fn a_contradicted_clock_is_not_stepped_to() {
        for (others, years) in [(2, 10), (2, -10), (1, 10), (1, -10)] {
            let (clock, time) = begin();
            let right = || TimestampMs(START + clock.monotonic().0.as_millis() as u64);
            jump(&clock, years * 365 * DAY as i64);
            for _ in 0..60 {
                time.hear([vec![clock.wall()], vec![right(); others]].concat(), 3);
                assert!(pass(&clock, &time, 10).unsigned_abs() < DAY);
            }
            assert_eq!(time.suspect_ahead_s().signum() as i64, years.signum());
            let expected = if others == 1 && years > 0 { clock.wall() } else { right() };
            assert_eq!(time.credential_time(), expected, "{others} others, {years} years");
        }
    }

    /// The majority's clocks count at once, and as long as they are heard of.
    #[test]
    fn a_majority_knows_better() {
        let (clock, time) = begin();
        jump(&clock, 2 * DAY as i64);
        for _ in 0..20 {
            let right = TimestampMs(START + clock.monotonic().0.as_millis() as u64);
            assert!(time.hear(vec![clock.wall(), right, right], 3));
            assert_eq!(pass(&clock, &time, 60), 0);
        }
        // Alone again.
        assert!(pass(&clock, &time, 3600) > 0);
        // The other way: the hub's time was wrong, as it began with a wrong clock.
        let (clock, time) = begin();
        jump(&clock, DAY as i64);
        assert!(time.doubted_start().is_some() && time.hear(vec![clock.wall(), clock.wall()], 3));
        assert_eq!(time.doubted_start(), None);
        assert_eq!(pass(&clock, &time, 1), DAY as i64);
        // One of two isn't a majority.
        assert!(!time.hear(vec![clock.wall(), TimestampMs(START)], 2));
        assert_eq!(pass(&clock, &time, 1), DAY as i64);
    }

    /// A node that starts with a clock that is eight days ahead, and leads before it has heard others, stamps nothing with
    /// it. Who is alone, or hears nobody, goes on; and nobody waits behind a record of today.
    #[tokio::test(start_paused = true)]
    async fn the_first_stamp_waits_for_others() {
        let (clock, time) = begin();
        jump(&clock, 8 * DAY as i64);
        let time = Arc::new(HubTime::new(time.clock.clone(), TimestampMs(START)));
        let others = time.clone();
        let hearing = async move {
            tokio::time::sleep(Duration::from_secs(1)).await;
            others.hear(vec![TimestampMs(START), TimestampMs(START), TimestampMs(START + 8 * DAY)], 3)
        };
        let (stamped, agreed) = tokio::join!(stamp(time.as_ref(), TimestampMs(START)), hearing);
        assert_eq!((stamped, agreed), (TimestampMs(START), true));

        for (members, last, seconds) in [(1, START, 0), (3, START, 5), (3, START + 7 * DAY, 0), (3, 0, 0)] {
            let time = HubTime::new(Arc::new(clock.clone()), TimestampMs(START));
            time.hear(vec![clock.wall()], members);
            let begun = tokio::time::Instant::now();
            assert_eq!(stamp(&time, TimestampMs(last)).await, clock.wall());
            assert_eq!(begun.elapsed().as_secs(), seconds, "{members} members, last {last}");
        }
    }

    /// A start believes that the hub was off for a month, and not that it was for ten years.
    #[test]
    fn starts() {
        for (days, believed) in [(30, 30), (3650, 90)] {
            let clock = ManualClock::new(TimestampMs(START + days * DAY));
            let time = HubTime::new(Arc::new(clock), TimestampMs(START));
            assert_eq!(time.wall(), TimestampMs(START + believed * DAY));
        }
    }
}
