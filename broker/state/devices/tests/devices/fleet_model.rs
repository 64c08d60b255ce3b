//! Compares job results, assignments and index lookups with plain maps and scans, after random operations.

use std::collections::BTreeMap;

use fleetline_devices::*;
use fleetline_twins::Section;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::integration::fleet_steps::{NUMBERS, PATHS, fleet_step};
use crate::integration::kit::*;
use crate::integration::steps::{resolve, with_setup};

/// The state of each result or assignment, by number and identity.
type States = BTreeMap<(u64, DeviceKey), u32>;

#[derive(Default)]
struct Model {
    results: States,
    assignments: States,
}

/// Sets a state if the stored state is the expected state. Returns whether it was.
fn set(states: &mut States, at: (u64, DeviceKey), expected: Option<u32>, state: u32) -> bool {
    let is_expected = expected.is_none_or(|expected| states.get(&at).copied().unwrap_or(0) == expected);
    if is_expected {
        states.insert(at, state);
        states.retain(|_, state| *state != 0);
    }
    is_expected
}

impl Model {
    /// Applies an operation to the hub and to the model, and checks whether it is accepted.
    fn apply(&mut self, hub: &mut Hub, op: &Op) {
        let pass = hub.query().document("pass").unwrap().map_or(0, |row| row.version);
        let twin =
            if let Op::Configure(configure) = op { hub.query().twin(&configure.key).unwrap() } else { None };
        let reply = hub.apply(op.clone());
        let predicted = match op {
            Op::NoteResult(note) => {
                set(&mut self.results, (note.job, note.key.clone()), note.expected, note.result.state)
            }
            Op::DropJob(DropJob { job }) => {
                self.results.retain(|(number, _), _| number != job);
                true
            }
            Op::Configure(Configure { key, if_version, desired, assignments, .. }) => {
                let AssignmentChange { number, expected, state, .. } = assignments[0];
                twin.is_some_and(|twin| [0, twin.version].contains(if_version))
                    && desired != "[]"
                    && set(&mut self.assignments, (number, key.clone()), expected, state)
            }
            Op::GuardedBulk(bulk) => {
                bulk.ops
                    .iter()
                    .zip(&reply.replies)
                    .skip(1)
                    .for_each(|(item, reply)| self.note(bulk.job, item, reply));
                bulk.ops[0].op == Some(guard(pass))
            }
            _ => reply.error.is_none(),
        };
        assert_eq!(reply.error.is_none(), predicted, "{op:?}: {reply:?}");
        self.assignments.retain(|(_, key), _| hub.query().device(key).unwrap().is_some());
    }

    fn note(&mut self, job: u64, item: &BulkItem, reply: &DeviceReply) {
        let Some(Op::PatchTwin(PatchTwin { key, .. }) | Op::PutDevice(PutDevice { key, .. })) = &item.op
        else {
            panic!("{item:?}")
        };
        let state = self.results.entry((job, key.clone())).or_default();
        let has_failed = *state == job_state::FAILED || reply.error.is_some();
        *state = if has_failed { job_state::FAILED } else { job_state::COMPLETED };
    }

    fn check(&self, query: DeviceQuery<'_>) {
        let (mut results, mut assignments) = (States::new(), States::new());
        for number in NUMBERS {
            let found = query.job_results(number, 0, b"", 100).unwrap().rows;
            results.extend(found.into_iter().map(|result| ((number, result.key), result.row.state)));
            let found = query.assigned(number, &[], None, b"", 100).unwrap().rows;
            assignments.extend(found.into_iter().map(|assigned| ((number, assigned.key), assigned.state)));
        }
        assert_eq!((&results, &assignments), (&self.results, &self.assignments));
        for (of, states) in [(Counted::Job, &self.results), (Counted::Assignment, &self.assignments)] {
            let mut counts = BTreeMap::<_, u64>::new();
            states.iter().for_each(|((number, _), state)| *counts.entry((*number, *state)).or_default() += 1);
            let stored = query.counts(of, &[]).unwrap().into_iter();
            assert_eq!(
                stored.map(|count| ((count.number, count.state), count.devices)).collect::<BTreeMap<_, _>>(),
                counts
            );
        }
    }
}

/// Each complete index lists exactly the twins that a scan finds.
fn check_lookups(hub: &Hub) {
    let document = |section: &[u8]| Section::decode(section).unwrap().document;
    let twins = hub.query().devices(b"", 100).unwrap().rows.into_iter().map(|row| {
        let twin = hub.query().twin(&row.key).unwrap().unwrap();
        let properties = json!({ "desired": document(&twin.desired), "reported": document(&twin.reported) });
        let twin = json!({
            "tags": json(&twin.tags), "properties": properties, "modelId": twin.model_id, "moduleId": row.key.module
        });
        (row.key.text(), twin)
    });
    let twins: Vec<(String, Value)> = twins.collect();
    for path in PATHS.into_iter().chain(["tags.x", "tags.x.y", "tags.w", "tags.w.x.y", "modelId", "moduleId"])
    {
        let pointer = format!("/{}", path.replace('.', "/"));
        for value in [json!(1), json!("text"), json!("m"), json!("m1")] {
            let Some(found) = hub.lookup(path, &value) else { continue };
            let has = |stored: &Value| {
                *stored == value || stored.as_array().is_some_and(|all| all.contains(&value))
            };
            let scanned = twins.iter().filter(|(_, twin)| twin.pointer(&pointer).is_some_and(has));
            assert_eq!(
                found,
                scanned.map(|(id, _)| id.as_str()).collect::<Vec<_>>().join(" "),
                "{path} = {value}"
            );
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn fleet_state_matches_the_model(steps in with_setup(fleet_step(), 100)) {
        let (mut hub, mut model) = (Hub::for_fleet(&[]), Model::default());
        for step in &steps {
            let op = resolve(&mut hub, step);
            model.apply(&mut hub, &op);
            model.check(hub.query());
            check_lookups(&hub);
        }
    }
}
