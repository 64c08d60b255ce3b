//! Compares what the hub has stored with the model, and with what the clients were promised.
//!
//! Checked, up to the end that each partition's marker has set:
//! 1. Each incident of the model has exactly one alarm, with the same times, and there is no other alarm.
//! 2. Each change of an alarm has exactly one event, and there is no other event.
//! 3. Exactly the alarms that the operator has acknowledged are acknowledged, at the times that the hub has answered.
//! 4. Each acknowledged message is stored, and a device's history has exactly its stored messages.
//!
//! A slow machine changes the stored times, and the expectations with them. If it leaves too little to check, the run is undecided.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::evidence::{ACKNOWLEDGED, Alarm, Event, Message, Partition};
use super::model::{
    CLOCK_DELAY_MS, GAP_MS_MAX, Incident, Moment, Outage, Reading, Rules, SILENCE_RULE, Threshold, Undecided,
};
use crate::devices::fleet::Findings;

/// The figures of the report that must not be 0.
const NEEDED: [&str; 8] = [
    "healthy_after_outage",
    "dead_after_outage",
    "cleared_incidents",
    "incidents_of_components",
    "incidents_of_two_fields",
    "incidents_of_uploads",
    "acknowledgements",
    "history_rows",
];
/// At most one in so many pairs of a series and a rule may be undecided.
const PAIRS_PER_UNDECIDED: usize = 5;

/// A device, a series and a rule.
type Pair<'a> = (&'a str, &'a str, &'a str);

pub(super) struct Run {
    pub(super) rules: Rules,
    /// No node has run in this time.
    pub(super) down: Range<u64>,
    /// The device and the number of each acknowledged message, with the time of the acknowledgement.
    pub(super) sent: BTreeMap<(String, u64), u64>,
    /// The times at which alarms were acknowledged, by their IDs.
    pub(super) acknowledgements: BTreeMap<String, u64>,
    pub(super) partitions: Vec<Partition>,
}

impl Run {
    pub(super) fn check(&self, findings: &mut Findings) {
        for partition in &self.partitions {
            self.check_incidents(partition, findings);
            check_events(partition, findings);
            check_histories(partition, findings);
        }
        let messages = self.partitions.iter().flat_map(|partition| &partition.messages);
        let stored: BTreeSet<(String, u64)> =
            messages.map(|message| (message.device.clone(), message.number)).collect();
        for message in self.sent.keys() {
            findings.require(stored.contains(message), || format!("the message {message:?} is lost"));
        }
        let alarms = self.partitions.iter().flat_map(|partition| &partition.alarms);
        let kept = alarms.filter_map(|alarm| Some((&alarm.id, alarm.acknowledged_ms?)));
        let made = self.acknowledgements.iter().map(|(id, at_ms)| (id, *at_ms));
        require_same("acknowledgement", made, kept, findings);
        findings.add("messages", stored.len());
        findings.add("acknowledgements", self.acknowledgements.len());

        let count = |name: &str| findings.counts.get(name).copied().unwrap_or(0);
        let mut doubts: Vec<String> =
            NEEDED.iter().filter(|name| count(name) == 0).map(|name| format!("{name} is 0")).collect();
        if count("undecided_pairs") * PAIRS_PER_UNDECIDED > count("pairs") {
            doubts.push("the times of too many devices allow more than one result".to_owned());
        }
        if count("late_after_outage") > count("healthy_after_outage") {
            doubts.push("most devices have returned too late after the outage".to_owned());
        }
        findings.undecided.extend(doubts.iter().map(|doubt| format!("the run was too slow: {doubt}")));
    }

    /// The messages before the end. An acknowledgement shows that all earlier records are committed, too.
    fn moments<'a>(&self, partition: &'a Partition) -> Vec<(&'a str, Moment<'a>)> {
        let (mut moments, mut committed_ms) = (Vec::new(), u64::MAX);
        for Message { device, number, enqueued_ms, component, reading } in partition.messages.iter().rev() {
            committed_ms = self
                .sent
                .get(&(device.clone(), *number))
                .map_or(committed_ms, |at_ms| committed_ms.min(*at_ms));
            if *enqueued_ms < partition.end_ms {
                moments.push((
                    device.as_str(),
                    Moment { enqueued_ms: *enqueued_ms, committed_ms, component, reading: *reading },
                ));
            }
        }
        moments.reverse();
        moments
    }

    /// The monitor has resumed between the restart and the first message after it. The marker's silence alarm shows when.
    fn outage(
        &self,
        partition: &Partition,
        moments: &[(&str, Moment<'_>)],
        findings: &mut Findings,
    ) -> Option<Outage> {
        let (marker, silent_for_ms) = (partition.marker.as_str(), self.rules.silent_for_ms);
        let split = moments.partition_point(|(_, moment)| moment.enqueued_ms <= self.down.start);
        let (before, after) = moments.split_at(split);
        let gaps = moments
            .windows(2)
            .filter(|pair| pair[1].1.enqueued_ms > pair[0].1.enqueued_ms + GAP_MS_MAX)
            .count();
        let since_ms =
            before.iter().rfind(|(device, _)| *device == marker).map_or(0, |(_, last)| last.enqueued_ms);
        let earliest_ms = self.down.end - CLOCK_DELAY_MS;
        let latest_ms = after.first().map_or(partition.end_ms, |(_, first)| {
            first.enqueued_ms.max(first.committed_ms - CLOCK_DELAY_MS)
        });
        if gaps != 1
            || since_ms + silent_for_ms < self.down.start
            || latest_ms + silent_for_ms >= partition.end_ms
        {
            findings.undecided.push(format!("the run was too slow: the partition of {marker} has stalled"));
            return None;
        }
        let is_witness = |alarm: &&Alarm| {
            alarm.device == marker && alarm.rule == SILENCE_RULE && alarm.incident.since_ms == since_ms
        };
        let found: Vec<u64> =
            partition.alarms.iter().filter(is_witness).map(|alarm| alarm.incident.raised_ms).collect();
        let allowed = earliest_ms + silent_for_ms..=latest_ms + silent_for_ms;
        if found.len() != 1 || !allowed.contains(&found[0]) {
            findings
                .violations
                .push(format!("{marker} needs one silence alarm in {allowed:?}, but has {found:?}"));
            return None;
        }
        let last_message_ms = before.last()?.1.enqueued_ms;
        Some(Outage { last_message_ms, killed_ms: self.down.start, resumed_ms: found[0] - silent_for_ms })
    }

    fn check_incidents(&self, partition: &Partition, findings: &mut Findings) {
        let (moments, end_ms) = (self.moments(partition), partition.end_ms);
        let Some(outage) = self.outage(partition, &moments, findings) else { return };
        let mut devices: BTreeMap<&str, Vec<Moment<'_>>> = BTreeMap::new();
        let mut series: BTreeMap<(&str, &str), Vec<Moment<'_>>> = BTreeMap::new();
        for (device, moment) in moments.into_iter().filter(|(device, _)| *device != partition.marker) {
            devices.entry(device).or_default().push(moment);
            series.entry((device, moment.component)).or_default().push(moment);
        }
        let end =
            Moment { enqueued_ms: end_ms, committed_ms: end_ms, component: "", reading: Reading::default() };
        let mut results: Vec<(Pair<'_>, Result<Vec<Incident>, Undecided>)> = Vec::new();
        for (device, messages) in devices {
            let silences = self.rules.silences(&messages, &end, &outage);
            if let Ok(silences) = &silences {
                count_fate(&messages, silences, &outage, findings);
            }
            results.push(((device, "", SILENCE_RULE), silences));
        }
        for ((device, component), messages) in series {
            for rule in &self.rules.thresholds {
                let result = rule.incidents(&messages, &end, &outage);
                count_kinds(rule, component, result.as_deref().unwrap_or_default(), findings);
                results.push(((device, component, rule.name), result));
            }
        }
        findings.add("pairs", results.len());
        let (mut expected, mut undecided) = (Vec::new(), BTreeSet::new());
        for (pair, result) in results {
            match result {
                Ok(incidents) => expected.extend(incidents.into_iter().map(|incident| (pair, incident))),
                Err(Undecided) => undecided.extend([pair]),
            }
        }
        findings.add("undecided_pairs", undecided.len());
        findings.add("incidents", expected.len());
        findings.add(
            "cleared_incidents",
            expected.iter().filter(|(_, incident)| incident.cleared_ms.is_some()).count(),
        );

        let found = partition.alarms.iter().filter_map(|Alarm { device, series, rule, incident, .. }| {
            let pair = (device.as_str(), series.as_str(), rule.as_str());
            let is_checked =
                *device != partition.marker && incident.raised_ms < end_ms && !undecided.contains(&pair);
            let cleared_ms = incident.cleared_ms.filter(|at_ms| *at_ms < end_ms);
            is_checked.then_some((pair, Incident { cleared_ms, ..*incident }))
        });
        require_same("alarm", expected.into_iter(), found, findings);
    }
}

/// Counts the incidents that need more than complete, fresh readings of one sensor.
fn count_kinds(rule: &Threshold, component: &str, incidents: &[Incident], findings: &mut Findings) {
    findings.add("incidents_of_components", if component.is_empty() { 0 } else { incidents.len() });
    findings.add("incidents_of_two_fields", if rule.has_two_fields() { incidents.len() } else { 0 });
    findings
        .add("incidents_of_uploads", incidents.iter().filter(|found| found.measured_ms.is_some()).count());
}

/// Counts what has become of a device that was alive when the hub went down.
fn count_fate(messages: &[Moment<'_>], silences: &[Incident], outage: &Outage, findings: &mut Findings) {
    let Some(last) = messages.iter().rfind(|message| message.enqueued_ms <= outage.killed_ms) else { return };
    let fate = match silences.iter().find(|silence| silence.since_ms == last.enqueued_ms) {
        None => "healthy_after_outage",
        Some(silence) if silence.raised_ms < outage.killed_ms => return,
        Some(silence) if silence.cleared_ms.is_none() => "dead_after_outage",
        Some(_) => "late_after_outage",
    };
    findings.add(fate, 1);
}

fn check_events(partition: &Partition, findings: &mut Findings) {
    let is_checked = |(_, change, at_ms): &Event| *change == ACKNOWLEDGED || *at_ms < partition.end_ms;
    let expected = partition.alarms.iter().flat_map(|alarm| alarm.events()).filter(is_checked);
    require_same(
        "event",
        expected,
        partition.events.iter().filter(|event| is_checked(event)).cloned(),
        findings,
    );
    findings.add("events", partition.events.len());
}

fn check_histories(partition: &Partition, findings: &mut Findings) {
    let is_checked = |message: &&Message| message.enqueued_ms < partition.end_ms;
    for (device, history) in &partition.histories {
        let stored = partition.messages.iter().filter(|message| message.device == *device).filter(is_checked);
        findings.require(stored.eq(history.iter().filter(is_checked)), || {
            format!("the history of {device} differs from its stored messages: {history:?}")
        });
        findings.add("history_rows", history.len());
    }
}

/// Requires the same items, each equally often.
fn require_same<T: Ord + std::fmt::Debug>(
    kind: &str,
    expected: impl Iterator<Item = T>,
    found: impl Iterator<Item = T>,
    findings: &mut Findings,
) {
    let mut counts: BTreeMap<T, (usize, usize)> = BTreeMap::new();
    expected.for_each(|item| counts.entry(item).or_default().0 += 1);
    found.for_each(|item| counts.entry(item).or_default().1 += 1);
    for (item, (expected, found)) in counts.into_iter().filter(|(_, (expected, found))| expected != found) {
        let fault = match (expected, found) {
            (0, _) => "false",
            _ if found < expected => "missing",
            _ => "duplicate",
        };
        findings.violations.push(format!("{fault} {kind}: {item:?}"));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn alarm(device: &str, rule: &str, since: u64, raised: u64, cleared: Option<u64>) -> Alarm {
        let incident = Incident {
            since_ms: since * 1000,
            measured_ms: None,
            raised_ms: raised * 1000,
            cleared_ms: cleared.map(|at| at * 1000),
        };
        let id = format!("{device}-{rule}");
        Alarm {
            id,
            device: device.to_owned(),
            series: String::new(),
            rule: rule.to_owned(),
            incident,
            acknowledged_ms: None,
        }
    }

    /// Adds an alarm with its events.
    fn raise(partition: &mut Partition, alarm: Alarm) {
        partition.events.extend(alarm.events());
        partition.alarms.push(alarm);
    }

    /// Removes an alarm with its events.
    fn remove(partition: &mut Partition, id: &str) {
        partition.events.retain(|event| event.0 != id);
        partition.alarms.retain(|alarm| alarm.id != id);
    }

    /// The hub is down from second 41 to 110, its monitor resumes at 112, and the run ends at 145. A silence takes 25 seconds.
    fn correct_run() -> Run {
        let mut partition =
            Partition { marker: "marker".to_owned(), end_ms: 145_000, ..Partition::default() };
        let mut sent = BTreeMap::new();
        let mut send = |device: &str, second: u64, body: Value| {
            let message = Message {
                device: device.to_owned(),
                number: second,
                enqueued_ms: second * 1000,
                component: body["component"].as_str().unwrap_or_default().to_owned(),
                reading: Reading::of(&body),
            };
            partition.messages.push(message);
            sent.insert((device.to_owned(), second), second * 1000 + 10);
        };
        // One sensor uploads an incident, and the other has a high pressure for a while.
        send("plant", 1, json!({ "component": "one", "temp": 82, "createdMs": 500 }));
        send("plant", 2, json!({ "component": "one", "temp": 70, "createdMs": 60_000 }));
        send("plant", 3, json!({ "component": "two", "bar": 8 }));
        send("plant", 4, json!({ "component": "two", "bar": null }));
        for second in [10, 20, 30, 40, 115, 125, 135] {
            send("healthy", second, json!({ "temp": 70 }));
            send("plant", second, json!({ "component": "two", "bar": if second < 30 { 8 } else { 4 } }));
            send("boiler", second, json!({ "temp": if second < 30 { 82 } else { 70 } }));
            if second == 40 {
                send("dead", second, json!({}));
                send("marker", second, json!({}));
            }
        }
        let history =
            partition.messages.iter().filter(|message| message.device == "healthy").cloned().collect();
        partition.histories.insert("healthy".to_owned(), history);
        raise(
            &mut partition,
            Alarm { acknowledged_ms: Some(28_000), ..alarm("boiler", "hot", 10, 25, Some(35)) },
        );
        raise(&mut partition, alarm("dead", SILENCE_RULE, 40, 137, None));
        raise(&mut partition, alarm("marker", SILENCE_RULE, 40, 137, Some(145)));
        raise(&mut partition, alarm("boiler", "buffered", 10, 25, Some(35)));
        let mut upload = Alarm { series: "one".to_owned(), ..alarm("plant", "buffered", 1, 2, Some(7)) };
        upload.incident.measured_ms = Some(500);
        raise(&mut partition, upload);
        raise(
            &mut partition,
            Alarm { series: "two".to_owned(), ..alarm("plant", "either", 3, 18, Some(35)) },
        );
        // It was raised after the end, and its event hasn't been read.
        partition.alarms.push(alarm("healthy", SILENCE_RULE, 135, 160, None));
        let acknowledgements = [("boiler-hot".to_owned(), 28_000)].into();
        Run {
            rules: Rules::new(5000),
            down: 41_000..110_000,
            sent,
            acknowledgements,
            partitions: vec![partition],
        }
    }

    fn findings_of(run: &Run) -> Findings {
        let mut findings = Findings::default();
        run.check(&mut findings);
        findings
    }

    #[track_caller]
    fn assert_refused(expected: &str, plant: impl FnOnce(&mut Partition)) {
        let mut run = correct_run();
        plant(&mut run.partitions[0]);
        let violations = findings_of(&run).violations;
        assert!(violations.iter().any(|found| found.starts_with(expected)), "{violations:?}");
    }

    #[test]
    fn a_correct_run_is_valid() {
        let Findings { counts, violations, undecided } = findings_of(&correct_run());
        assert!(violations.is_empty() && undecided.is_empty(), "{violations:?} {undecided:?}");
        assert_eq!(
            (counts["incidents"], counts["healthy_after_outage"], counts["dead_after_outage"]),
            (5, 3, 1)
        );
    }

    #[test]
    fn duplicate_missing_and_false_alarms_are_refused() {
        let second = Alarm { id: "second".to_owned(), ..alarm("boiler", "hot", 10, 25, Some(35)) };
        assert_refused("duplicate alarm", |stored| raise(stored, second));
        assert_refused("missing alarm", |stored| remove(stored, "dead-silent"));
        assert_refused("missing alarm", |stored| stored.alarms[0].incident.cleared_ms = None);
        assert_refused("false alarm", |stored| {
            raise(stored, alarm("healthy", SILENCE_RULE, 40, 65, Some(115)))
        });
        assert_refused("false alarm", |stored| {
            raise(stored, alarm("never-active", SILENCE_RULE, 0, 25, None))
        });
        // The outage has gone unnoticed.
        assert_refused("marker needs one silence alarm", |stored| {
            stored.alarms[2].incident.raised_ms = 112_000
        });
    }

    #[test]
    fn wrong_results_for_components_partial_messages_and_uploads_are_refused() {
        // The upload was evaluated by its enqueue times.
        assert_refused("missing alarm", |stored| remove(stored, "plant-buffered"));
        assert_refused("false alarm", |stored| stored.alarms[4].incident.measured_ms = Some(60_000));
        // The alarm belongs to the whole device.
        assert_refused("false alarm", |stored| stored.alarms[5].series.clear());
        // The null has restarted the duration.
        assert_refused("false alarm", |stored| stored.alarms[5].incident.since_ms = 10_000);
        // The temperature, which was never known, has kept the alarm active.
        assert_refused("missing alarm", |stored| stored.alarms[5].incident.cleared_ms = None);
    }

    #[test]
    fn duplicate_missing_and_false_events_are_refused() {
        assert_refused("duplicate event", |stored| stored.events.push(stored.events[0].clone()));
        assert_refused("missing event", |stored| drop(stored.events.remove(2)));
        assert_refused("false event", |stored| {
            stored.events.extend(alarm("healthy", "hot", 10, 25, None).events())
        });
    }

    #[test]
    fn lost_acknowledgements_messages_and_rows_are_refused() {
        assert_refused("missing acknowledgement", |stored| stored.alarms[0].acknowledged_ms = None);
        assert_refused("the message", |stored| drop(stored.messages.pop()));
        assert_refused("the history of healthy", |stored| {
            stored.histories.values_mut().for_each(|rows| rows.swap(0, 1))
        });
        assert_refused("the history of healthy", |stored| {
            stored.histories.values_mut().for_each(|rows| rows.truncate(6))
        });
    }

    #[test]
    fn a_slow_run_is_undecided_but_not_invalid() {
        let mut run = correct_run();
        run.sent.values_mut().filter(|at_ms| **at_ms > 110_000).for_each(|at_ms| *at_ms = 144_000);
        let findings = findings_of(&run);
        assert_eq!(findings.violations, Vec::<String>::new());
        assert!(findings.undecided[0].contains("too slow"), "{:?}", findings.undecided);
    }
}
