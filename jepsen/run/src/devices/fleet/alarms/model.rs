//! The rules of the scenario, and a reference model that computes a device's incidents from the times of its stored messages.
//!
//! It shares no code with the monitor, and follows these rules:
//! - Each component of a device has its own incidents. Silence concerns the whole device.
//! - Each comparison keeps its latest result, and is false until it has one. A value that is no number changes nothing.
//! - A timer fires before the first later message, and restarts after the outage.
//! - With `time`, a duration also ends before a reading with a result whose device time is beyond it.
//!
//! In two cases the stored times allow more than one result, and the model says [`Undecided`]:
//! 1. A timer ends between its partition's last message and the outage.
//! 2. A message may have been committed so slowly that the monitor's clock has passed a later deadline first.
//!
//! Not here: `grace`, which the scenario sets to 0 because no client knows when a monitor notices a lost node.

use serde_json::{Value, json};

/// A longer time without a running monitor is an outage.
pub(super) const GAP_MS_MAX: u64 = 60_000;
/// Without a later message, a timer fires this much later than its deadline.
pub(super) const CLOCK_DELAY_MS: u64 = 2_000;
pub(super) const SILENCE_RULE: &str = "silent";
const BAR_MAX: i64 = 6;

/// The stored times allow more than one result.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Undecided;

/// The values of a message that rules compare.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Reading {
    pub(super) temp: Option<i64>,
    pub(super) bar: Option<i64>,
    pub(super) created_ms: Option<u64>,
}

impl Reading {
    pub(super) fn of(body: &Value) -> Reading {
        let number = |name: &str| body[name].as_i64().or_else(|| body[name].as_str()?.parse().ok());
        Reading { temp: number("temp"), bar: number("bar"), created_ms: body["createdMs"].as_u64() }
    }
}

/// A stored message of a device, or the end of the checked time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moment<'a> {
    pub(super) enqueued_ms: u64,
    /// It was certainly committed at this time.
    pub(super) committed_ms: u64,
    /// Empty for the device itself.
    pub(super) component: &'a str,
    pub(super) reading: Reading,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Incident {
    pub(super) since_ms: u64,
    /// The device time of its first reading, for a rule with `time`.
    pub(super) measured_ms: Option<u64>,
    pub(super) raised_ms: u64,
    pub(super) cleared_ms: Option<u64>,
}

/// The outage of one partition.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outage {
    pub(super) last_message_ms: u64,
    pub(super) killed_ms: u64,
    pub(super) resumed_ms: u64,
}

impl Outage {
    /// When a timer has fired, if that was before `next`.
    fn fired(&self, start_ms: u64, duration_ms: u64, next: &Moment<'_>) -> Result<Option<u64>, Undecided> {
        let mut deadline = start_ms + duration_ms;
        if start_ms < self.resumed_ms && next.enqueued_ms > self.killed_ms && deadline >= self.last_message_ms
        {
            if deadline < self.killed_ms {
                return Err(Undecided);
            }
            deadline = self.resumed_ms + duration_ms;
        }
        if deadline < next.enqueued_ms {
            Ok(Some(deadline))
        } else if deadline + CLOCK_DELAY_MS < next.committed_ms {
            Err(Undecided)
        } else {
            Ok(None)
        }
    }
}

/// How a rule joins its comparison of the temperature with `bar > BAR_MAX`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pressure {
    Ignored,
    And,
    Or,
}

/// A rule on the temperature, and perhaps on the pressure. Its durations aren't 0.
#[derive(Clone, Copy)]
pub(super) struct Threshold {
    pub(super) name: &'static str,
    above: i64,
    pressure: Pressure,
    for_ms: u64,
    clear_below: Option<i64>,
    clear_for_ms: u64,
    has_device_time: bool,
}

/// The reading at which `for` or `clearFor` has started.
#[derive(Clone, Copy)]
struct Start {
    enqueued_ms: u64,
    device_ms: Option<u64>,
}

impl Threshold {
    pub(super) fn has_two_fields(&self) -> bool {
        self.pressure != Pressure::Ignored
    }

    /// The incidents of one component, from its messages.
    pub(super) fn incidents(
        &self,
        messages: &[Moment<'_>],
        end: &Moment<'_>,
        outage: &Outage,
    ) -> Result<Vec<Incident>, Undecided> {
        let mut incidents = Vec::new();
        let mut active: Option<Incident> = None;
        // This is `clearFor` while an alarm is active, and `for` otherwise.
        let mut running: Option<Start> = None;
        let (mut is_hot, mut is_cool, mut is_high) = (false, false, false);
        for next in messages.iter().chain([end]) {
            let (temp, bar) = (next.reading.temp, next.reading.bar.filter(|_| self.has_two_fields()));
            let has_result = temp.is_some() || bar.is_some();
            let device_ms = next.reading.created_ms.filter(|_| self.has_device_time && has_result);
            if let Some(start) = running {
                let duration_ms = if active.is_some() { self.clear_for_ms } else { self.for_ms };
                let has_passed =
                    start.device_ms.zip(device_ms).is_some_and(|(from, to)| to > from + duration_ms);
                let fired_ms = outage.fired(start.enqueued_ms, duration_ms, next)?;
                if let Some(at_ms) = fired_ms.or(has_passed.then_some(next.enqueued_ms)) {
                    running = None;
                    match active.take() {
                        Some(incident) => incidents.push(Incident { cleared_ms: Some(at_ms), ..incident }),
                        None => active = Some(start.raised_at(at_ms)),
                    }
                }
            }
            if !has_result {
                continue;
            }
            if let Some(temp) = temp {
                (is_hot, is_cool) = (temp > self.above, self.clear_below.is_some_and(|below| temp < below));
            }
            is_high = bar.map_or(is_high, |bar| bar > BAR_MAX);
            let holds = match self.pressure {
                Pressure::Ignored => is_hot,
                Pressure::And => is_hot && is_high,
                Pressure::Or => is_hot || is_high,
            };
            let clears = if self.clear_below.is_some() { is_cool } else { !holds };
            let runs = if active.is_some() { clears } else { holds };
            running = runs.then_some(running.unwrap_or(Start { enqueued_ms: next.enqueued_ms, device_ms }));
        }
        incidents.extend(active);
        Ok(incidents)
    }

    /// Its entry in the setting `alarm-rules`.
    fn setting(&self) -> Value {
        let hot = format!("$body.temp > {}", self.above);
        let when = match self.pressure {
            Pressure::Ignored => hot,
            Pressure::And => format!("{hot} AND $body.bar > {BAR_MAX}"),
            Pressure::Or => format!("{hot} OR $body.bar > {BAR_MAX}"),
        };
        let mut rule =
            json!({ "when": when, "for": self.for_ms / 1000, "clearFor": self.clear_for_ms / 1000 });
        if let Some(below) = self.clear_below {
            rule["clear"] = format!("$body.temp < {below}").into();
        }
        if self.has_device_time {
            rule["time"] = "device".into();
        }
        rule
    }
}

impl Start {
    fn raised_at(self, raised_ms: u64) -> Incident {
        Incident { since_ms: self.enqueued_ms, measured_ms: self.device_ms, raised_ms, cleared_ms: None }
    }
}

pub(super) struct Rules {
    pub(super) thresholds: [Threshold; 5],
    pub(super) silent_for_ms: u64,
}

impl Rules {
    /// Each duration ends halfway between two rounds. `half_round_ms` is a whole number of seconds.
    pub(super) fn new(half_round_ms: u64) -> Rules {
        let (short, long) = (half_round_ms, 3 * half_round_ms);
        let hot = Threshold {
            name: "hot",
            above: 80,
            pressure: Pressure::Ignored,
            for_ms: long,
            clear_below: Some(75),
            clear_for_ms: short,
            has_device_time: false,
        };
        let peak = Threshold {
            name: "peak",
            above: 85,
            for_ms: short,
            clear_below: None,
            clear_for_ms: long,
            ..hot
        };
        let both = Threshold { name: "both", pressure: Pressure::And, clear_for_ms: short, ..peak };
        let either = Threshold { name: "either", pressure: Pressure::Or, for_ms: long, ..both };
        let buffered = Threshold { name: "buffered", has_device_time: true, ..hot };
        Rules { thresholds: [hot, peak, both, either, buffered], silent_for_ms: 5 * half_round_ms }
    }

    /// The value of the setting `alarm-rules`.
    pub(super) fn setting(&self) -> Value {
        let mut setting = json!({ SILENCE_RULE: { "silentFor": self.silent_for_ms / 1000, "grace": 0 } });
        for rule in &self.thresholds {
            setting[rule.name] = rule.setting();
        }
        setting
    }

    pub(super) fn silences(
        &self,
        messages: &[Moment<'_>],
        end: &Moment<'_>,
        outage: &Outage,
    ) -> Result<Vec<Incident>, Undecided> {
        let mut incidents = Vec::new();
        for (index, last) in messages.iter().enumerate() {
            let (since_ms, next) = (last.enqueued_ms, messages.get(index + 1));
            if let Some(raised_ms) = outage.fired(since_ms, self.silent_for_ms, next.unwrap_or(end))? {
                incidents.push(Incident {
                    since_ms,
                    measured_ms: None,
                    raised_ms,
                    cleared_ms: next.map(|next| next.enqueued_ms),
                });
            }
        }
        Ok(incidents)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTAGE: Outage = Outage { last_message_ms: 100_000, killed_ms: 101_000, resumed_ms: 170_000 };

    fn at(second: u64, temp: Option<i64>) -> Moment<'static> {
        let reading = Reading { temp, ..Reading::default() };
        Moment { enqueued_ms: second * 1000, committed_ms: second * 1000, component: "", reading }
    }

    fn incident(since: u64, raised: u64, cleared: Option<u64>) -> Incident {
        Incident {
            since_ms: since * 1000,
            measured_ms: None,
            raised_ms: raised * 1000,
            cleared_ms: cleared.map(|at| at * 1000),
        }
    }

    /// Each body has the second at which it arrives as `at`.
    fn incidents_of(rule: &str, bodies: Value) -> Vec<Incident> {
        let moment =
            |body: &Value| Moment { reading: Reading::of(body), ..at(body["at"].as_u64().unwrap(), None) };
        let messages: Vec<Moment<'_>> = bodies.as_array().unwrap().iter().map(moment).collect();
        let rule = Rules::new(5000).thresholds.into_iter().find(|found| found.name == rule).unwrap();
        rule.incidents(&messages, &at(90, None), &OUTAGE).unwrap()
    }

    /// The rule `both` needs 5 seconds, and `either` needs 15. Both clear after 5 seconds.
    #[test]
    fn each_comparison_keeps_its_latest_result() {
        let bodies = json!([
            { "at": 0, "bar": 8 },
            { "at": 10, "temp": "90" },
            { "at": 12, "temp": null, "bar": "fault" },
            { "at": 30, "bar": 4 },
            { "at": 50, "temp": 70 },
        ]);
        assert_eq!(incidents_of("both", bodies.clone()), [incident(10, 15, Some(35))]);
        assert_eq!(incidents_of("either", bodies), [incident(0, 15, Some(55))]);
        let only_pressure = json!([{ "at": 0, "bar": 8 }, { "at": 20, "bar": 4 }]);
        assert_eq!(incidents_of("both", only_pressure.clone()), []);
        assert_eq!(incidents_of("either", only_pressure), [incident(0, 15, Some(25))]);
    }

    /// The rule `buffered` is `hot` with device times.
    #[test]
    fn a_reading_beyond_a_duration_ends_it() {
        let upload = |rule: &str, readings: &[(u64, Value)]| {
            let body = |(at, (created_ms, temp)): (usize, &(u64, Value))| json!({ "at": at, "createdMs": created_ms, "temp": temp });
            incidents_of(rule, readings.iter().enumerate().map(body).collect())
        };
        let readings = [(1000, json!(90)), (16_001, json!(70)), (21_001, json!(70)), (21_002, json!(70))];
        assert_eq!(
            upload("buffered", &readings),
            [Incident { measured_ms: Some(1000), ..incident(0, 1, Some(3)) }]
        );
        assert_eq!(upload("hot", &readings), []);
        assert_eq!(upload("buffered", &[(1000, json!(90)), (16_000, json!(70))]), []);
        assert_eq!(upload("buffered", &[(1000, json!(90)), (20_000, json!(null)), (2000, json!(70))]), []);
    }

    /// The rule `hot` needs 15 seconds above 80, and then 5 seconds below 75.
    #[test]
    fn a_threshold_holds_until_a_reading_contradicts_it() {
        let rules = Rules::new(5000);
        let hot = |readings: &[(u64, Option<i64>)]| {
            let messages: Vec<Moment<'_>> =
                readings.iter().map(|(second, temp)| at(*second, *temp)).collect();
            rules.thresholds[0].incidents(&messages, &at(300, None), &OUTAGE).unwrap()
        };
        assert_eq!(hot(&[(0, Some(90)), (15, Some(78))]), []);
        assert_eq!(hot(&[(0, Some(90)), (10, None), (20, Some(78))]), [incident(0, 15, None)]);
        let interrupted = [(0, Some(90)), (20, Some(70)), (22, Some(78)), (30, Some(70)), (32, Some(70))];
        assert_eq!(hot(&interrupted), [incident(0, 15, Some(35))]);
        assert_eq!(hot(&[(95, Some(90))]), [incident(95, 185, None)]);
        assert_eq!(hot(&[(95, Some(90)), (180, Some(70))]), []);
    }

    /// The silence rule needs 25 seconds.
    #[test]
    fn a_race_with_the_outage_or_with_a_slow_commit_is_undecided() {
        let silences = |messages: &[Moment<'_>]| Rules::new(5000).silences(messages, &at(190, None), &OUTAGE);
        assert_eq!(silences(&[at(74, None)]), Ok(vec![incident(74, 99, None)]));
        assert_eq!(silences(&[at(75, None)]), Err(Undecided));
        assert_eq!(silences(&[at(76, None)]), Ok(vec![]));
        let committed_at = |committed_ms| [at(60, None), Moment { committed_ms, ..at(80, None) }];
        assert_eq!(silences(&committed_at(87_000)), Ok(vec![]));
        assert_eq!(silences(&committed_at(87_001)), Err(Undecided));
    }
}
