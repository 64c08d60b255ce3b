//! Reads a message or a twin for the threshold rules. The result, a list of [`Observation`]s, doesn't depend on any incident.

use fleetline_batch::RecordRef;
use fleetline_routes::readings::{Mapping, Reading, Readings, Series};
use fleetline_routes::{Inputs, Message, Origin};
use fleetline_settings::definitions::alarm_rules::TEXT_BYTES_MAX;
use fleetline_types::{Offset, PartitionId, TimestampMs};
use serde_json::{Map, Value};

use crate::condition::{Latest, LatestValues, Tested, fingerprint};
use crate::rules::{Facts, Rules, Threshold};

/// A value with more arrays and objects is left out of an alarm, because a deeply nested document can't be decoded again.
const CONTAINERS_MAX: usize = 8;

/// What one reading says about one rule.
#[derive(Clone)]
pub(crate) struct Observation {
    /// The position of the rule.
    pub(crate) position: usize,
    /// The position of the reading among those of its message and rule.
    pub(crate) index: u32,
    pub(crate) series: Series,
    /// When the hub has got the reading.
    pub(crate) at_ms: u64,
    pub(crate) device_ms: Option<u64>,
    pub(crate) when: Tested,
    pub(crate) clear: Option<Tested>,
    /// The values for the alarm, if the reading may start an incident.
    pub(crate) values: Map<String, Value>,
    pub(crate) is_of_twin: bool,
}

/// The observations of a message in the order of the rules, and the values that it adds to the `known` values.
pub(crate) fn of_message(
    rules: &Rules,
    facts: &Facts,
    known: &LatestValues,
    message: &Message,
    parse_bytes_max: usize,
) -> (Vec<Observation>, LatestValues) {
    let inputs = Inputs { twin: facts.twin.as_deref(), birth: None, parse_bytes_max };
    let (mut all, mut all_added) = (Vec::new(), LatestValues::default());
    for (mapping, users) in rules.mappings.iter().filter(|(_, users)| users & facts.watched != 0) {
        let (observations, added) = mapping.read(message, inputs, |readings| {
            let (mut observations, mut added) = (Vec::new(), LatestValues::default());
            for (position, threshold) in rules.thresholds(users & facts.watched) {
                let first = observations.len();
                readings.for_each(|reading| {
                    let series = threshold.series_of(reading);
                    let scope = fingerprint((rules.all[position].conditions, &series));
                    let latest = &mut Latest { known, added: &mut added, scope };
                    let when = threshold.when.test(reading, latest);
                    observations.push(Observation {
                        position,
                        index: 0,
                        series,
                        at_ms: message.enqueued.0,
                        device_ms: reading.device_time_ms(),
                        clear: threshold.clear.as_ref().map(|clear| clear.test(reading, latest)),
                        values: if when.has_true_clause() { values(threshold, reading) } else { Map::new() },
                        when,
                        is_of_twin: false,
                    });
                });
                put_in_order(&mut observations[first..]);
            }
            (observations, added)
        });
        all.extend(observations);
        all_added.merge(added, true);
    }
    all.sort_by_key(|observation| observation.position);
    (all, all_added)
}

/// Some devices list their newest reading first.
fn put_in_order(observations: &mut [Observation]) {
    if observations.iter().all(|observation| observation.device_ms.is_some()) {
        observations.sort_by_key(|observation| observation.device_ms);
    }
    for (index, observation) in (0..).zip(observations) {
        observation.index = index;
    }
}

/// The observations of the rules whose `when` has a clause on the twin, for the series of the device itself.
pub(crate) fn of_twin(rules: &Rules, facts: &Facts, at_ms: u64) -> Vec<Observation> {
    let readers = || rules.thresholds(facts.targets).filter(|(_, threshold)| threshold.when.reads_twin());
    let Some(record) = readers().next().and_then(|_| RecordRef::default().alone()) else { return Vec::new() };
    let (origin, partition, offset, enqueued) =
        (Origin::Devices, PartitionId(0), Offset(0), TimestampMs(at_ms));
    let empty = Message { origin, partition, offset, enqueued, record };
    let observe = |readings: &Readings<'_>| {
        let mut observations = Vec::new();
        readings.for_each(|reading| {
            observations.extend(readers().map(|(position, threshold)| Observation {
                position,
                index: 0,
                series: Series::default(),
                at_ms,
                device_ms: None,
                when: threshold.when.test_twin(reading),
                clear: threshold.clear.as_ref().map(|clear| clear.test_twin(reading)),
                values: Map::new(),
                is_of_twin: true,
            }));
        });
        observations
    };
    Mapping::default().read(&empty, Inputs { twin: facts.twin.as_deref(), ..Inputs::default() }, observe)
}

/// The fields that `when` names, as far as they fit into an alarm.
fn values(threshold: &Threshold, reading: &Reading<'_>) -> Map<String, Value> {
    let (mut values, mut room) = (Map::new(), TEXT_BYTES_MAX);
    for path in &threshold.when.fields {
        let Some(value) = reading.value(path) else { continue };
        let (name, text) = (path.to_string(), value.to_string());
        if let Some(rest) = room.checked_sub(name.len() + text.len())
            && (value.is_string() || text.matches(['[', '{']).count() <= CONTAINERS_MAX)
        {
            room = rest;
            values.insert(name, value.into_owned());
        }
    }
    values
}
