//! [`Pacer`], which learns the rate that a receiver takes, and hands out the start times of calls to all nodes. It does no I/O
//! and reads no clock.
//!
//! There is no rate until the receiver throttles a call. The rate then starts at the number of calls that were accepted in the
//! last second, and grows quickly until the next refusal, which sets a ceiling. The rate stays just below that ceiling for a
//! while, and then grows ever faster. So a steady limit costs about one refusal in 100 calls, or in 20 seconds.
//!
//! Refusals that go on at lower rates have another cause, such as their senders or chance. The pacer then sets no rate for a while.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

const SECOND: Duration = Duration::from_secs(1);
/// A refusal may be meant for one sender, so the other senders get a call at least this often.
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// After this time without an accepted call, the ceiling is forgotten. It may have been the start of an outage.
const IDLE: Duration = Duration::from_secs(8);
/// If this many decreases in a row don't end the refusals, the rate is not their cause.
const DECREASES_MAX: u32 = 8;
/// Neither is it after this many refusals without a calm time. An outage counts as at most [`COUNTED_IN_ROW`] refusals, and the
/// refusals of calls that were open together count as one refusal.
const REFUSALS_MAX: u32 = 12;
const COUNTED_IN_ROW: i32 = 3;
const CALM: Duration = Duration::from_secs(30);
/// If the rate is then below this number, refusals set no rate for that time. A higher rate is found again at the next refusal.
const LOW_RATE: f64 = 20.0;
const UNPACED_TIME: Duration = Duration::from_mins(10);

/// A node's request for start times, with the outcomes since its previous request.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Ask {
    pub(super) wanted: usize,
    /// The time since the node's latest call. The node that has waited longest can reserve first.
    pub(super) waited: Duration,
    pub(super) accepted: u32,
    pub(super) refusal: Option<Refusal>,
    /// Whether refusals have turned out to concern single senders. The ceiling may be their result, so it is forgotten.
    pub(super) was_one_sender: bool,
    /// The time of a full batch at the endpoint's own `rate`, and the part of earlier such times that smaller batches have left.
    pub(super) cost: Duration,
    pub(super) refund: Duration,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Refusal {
    /// The [`Grant::epoch`] of the refused call. Each rate is lowered only once.
    pub(super) epoch: u32,
    /// A repeated call may be that of a failing sender. It ends the quick growth, but doesn't lower a ceiling.
    pub(super) is_first_attempt: bool,
    pub(super) retry_after: Option<Duration>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Grant {
    /// Changes when the rate is lowered. It is 0 while there is no rate.
    pub(super) epoch: u32,
    /// The start times, from now.
    pub(super) slots: Vec<Duration>,
    pub(super) ask_again: Duration,
}

pub(super) struct Pacer {
    /// Calls per second.
    pub(super) rate: Option<f64>,
    first_rate: f64,
    /// The rate at which calls are refused, and the seconds until it is tried again.
    ceiling: Option<(f64, f64)>,
    epoch: u32,
    /// The start of the epoch, and the accepted calls since then.
    since: Instant,
    accepted: f64,
    /// The accepted calls of the last second.
    recent: VecDeque<(Instant, u32)>,
    last_accepted: Instant,
    refusals_in_row: i32,
    decreases: u32,
    /// The refusals since the last calm time, and the time of the latest of them.
    refusals: (u32, Instant),
    unpaced_until: Instant,
    /// The earliest start times that the receiver and the endpoint's own `rate` allow.
    next: Instant,
    next_by_setting: Instant,
}

impl Pacer {
    pub(super) fn new(now: Instant) -> Pacer {
        Pacer {
            rate: None,
            first_rate: 0.0,
            ceiling: None,
            epoch: 0,
            since: now,
            accepted: 0.0,
            recent: VecDeque::new(),
            last_accepted: now,
            refusals_in_row: 0,
            decreases: 0,
            refusals: (0, now),
            unpaced_until: now,
            next: now,
            next_by_setting: now,
        }
    }

    pub(super) fn ask(&mut self, now: Instant, ask: &Ask) -> Grant {
        if now > self.last_accepted + IDLE || (ask.was_one_sender && self.ceiling.is_some()) {
            (self.ceiling, self.since, self.accepted, self.decreases) = (None, now, 0.0, 0);
        }
        if ask.accepted > 0 {
            self.recent.push_back((now, ask.accepted));
            (self.last_accepted, self.refusals_in_row) = (now, 0);
        }
        while self.recent.pop_front_if(|(at, _)| *at + SECOND < now).is_some() {}
        let recent = self.recent.iter().map(|(_, count)| f64::from(*count)).sum::<f64>().max(1.0);
        match ask.refusal.filter(|_| now >= self.unpaced_until) {
            Some(refusal) => self.refused(now, refusal, ask.accepted, recent),
            None => self.grow(now, ask.accepted, recent),
        }
        self.next_by_setting = self.next_by_setting.checked_sub(ask.refund).unwrap_or(now);
        // Start times are reserved only shortly ahead, so that few calls are still made at a rate that was too high.
        let horizon = now + (SECOND / 10 + ask.waited / 10).min(SECOND / 2);
        let mut slots = Vec::new();
        loop {
            let at = self.next.max(self.next_by_setting).max(now);
            if at > horizon || slots.len() == ask.wanted {
                let epoch = self.rate.map_or(0, |_| self.epoch);
                return Grant { epoch, slots, ask_again: (at - horizon).min(SECOND / 4) };
            }
            slots.push(at - now);
            self.next = at + self.rate.map_or(Duration::ZERO, |rate| SECOND.div_f64(rate));
            self.next_by_setting = at + ask.cost;
        }
    }

    fn grow(&mut self, now: Instant, accepted: u32, recent: f64) {
        let Some(rate) = self.rate else { return };
        self.accepted += f64::from(accepted);
        let rate = match self.ceiling {
            None => (0..accepted).fold(rate, |rate, _| rate + (rate / 4.0).min(1.5)),
            Some((ceiling, hold_s)) => {
                let progress = (self.accepted / 5.0).min((now - self.since).as_secs_f64()) / hold_s;
                if progress > 0.8 {
                    (self.decreases, self.refusals.0) = (0, 0);
                }
                ceiling * (0.95 + 0.05 * progress.powi(4))
            }
        };
        // A rate that is far above the demand limits nothing.
        self.rate = Some(rate).filter(|rate| *rate < 500.0 + 4.0 * recent);
    }

    fn refused(&mut self, now: Instant, refusal: Refusal, accepted: u32, recent: f64) {
        let is_starting = refusal.epoch == 0 && self.ceiling.is_none() && self.accepted == 0.0;
        let rate = match self.rate {
            // The nodes report their accepted calls one after the other.
            Some(rate) if is_starting && now < self.since + SECOND => rate.max(recent),
            Some(rate) => {
                self.accepted += f64::from(accepted);
                // An outage says nothing about the rate.
                let is_too_high = refusal.epoch == self.epoch
                    && self.accepted > 0.0
                    && (refusal.is_first_attempt || (self.ceiling.is_none() && rate < 2.5 * recent + 1.0));
                if is_too_high { self.lower(now, rate, recent) } else { rate }
            }
            None => {
                (self.ceiling, self.since, self.accepted, self.decreases) = (None, now, 0.0, 0);
                self.epoch += 1;
                recent
            }
        };
        if self.ceiling.is_none() && self.accepted == 0.0 {
            self.first_rate = rate;
        }
        let backoff = || SECOND.mul_f64(1.5_f64.powi(self.refusals_in_row) / rate / 2.0);
        self.next = self.next.max(now + refusal.retry_after.unwrap_or_else(backoff).min(PAUSE_MAX));
        let (count, latest) = self.refusals;
        if self.refusals_in_row < COUNTED_IN_ROW && now >= latest + SECOND / 2 {
            self.refusals = (if now < latest + CALM { count + 1 } else { 1 }, now);
        }
        self.refusals_in_row = (self.refusals_in_row + 1).min(30);
        self.rate = (self.decreases < DECREASES_MAX).then_some(rate);
        if rate < LOW_RATE && (self.decreases >= DECREASES_MAX || self.refusals.0 >= REFUSALS_MAX) {
            (self.rate, self.next, self.unpaced_until) = (None, now, now + UNPACED_TIME);
        }
    }

    fn lower(&mut self, now: Instant, rate: f64, recent: f64) -> f64 {
        let mut measured = rate.min(recent);
        let (ceiling, is_certain) = match self.ceiling {
            // The count of the last second lags behind a rate that has grown quickly.
            None if recent > 3.0 * self.first_rate + 1.0 && rate < 2.5 * recent => {
                (measured.max(0.8 * rate), false)
            }
            None => (measured, true),
            Some((ceiling, _)) if rate > ceiling => (measured.max(ceiling).max(0.8 * rate), true),
            Some(_) => {
                // A second is too short to count few calls. Below one call per second, the steps are small.
                if self.accepted < 20.0 {
                    let least = rate.min(1.0) * if self.accepted < 2.0 && rate < 0.95 { 0.9 } else { 1.0 };
                    measured =
                        measured.min(least.max(1.2 * self.accepted / (now - self.since).as_secs_f64()));
                }
                (measured.max(0.7 * rate), false)
            }
        };
        // A large step may have gone too far, so it is checked sooner, unless calls are too rare for that.
        let hold_s = if is_certain || ceiling > 0.85 * rate || ceiling < 4.0 { 20.0 } else { 4.0 };
        let ceiling = ceiling.max(1.0 / PAUSE_MAX.as_secs_f64());
        (self.ceiling, self.since, self.accepted) = (Some((ceiling, hold_s)), now, 0.0);
        (self.epoch, self.decreases) = (self.epoch + 1, self.decreases + 1);
        0.95 * ceiling
    }
}
