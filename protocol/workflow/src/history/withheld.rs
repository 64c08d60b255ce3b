//! Finds the steps of one run that have read a masked value, directly or through other steps and variables.
//!
//! A step can transform such a value so that no mask finds it, so the history withholds the step's data. A masked value that no
//! step reads, such as a session cookie, withholds nothing.

use fleetline_expression::{Reference, Source, Value};

use super::Viewer;
use crate::plan::Plan;
use crate::redact_credentials::{SentSecrets, redact};
use crate::run::state::Step;

/// What the history withholds in addition to what the plan hides.
#[derive(Default)]
pub(super) struct Withheld {
    /// For each action, and then for the definition's outputs. It is empty if no response has anything to mask.
    readers: Vec<bool>,
}

/// A reference, and the position of its action in [`Withheld::readers`].
type Read<'a> = (usize, &'a Reference);

impl Withheld {
    pub(super) fn of(viewer: &Viewer<'_>) -> Withheld {
        let state = viewer.state;
        let plan = &*state.plan;
        let of_outputs =
            if plan.outputs_follow_response { plan.outputs.rooted_references() } else { Vec::new() };
        let followers = plan.actions.iter().enumerate().filter(|(_, action)| action.follows_response);
        let reads: Vec<Read<'_>> = followers
            .flat_map(|(reader, action)| action.references.iter().map(move |(_, read)| (reader, read)))
            .chain(of_outputs.iter().map(|read| (plan.actions.len(), read)))
            .collect();

        let mut readers = vec![false; plan.actions.len() + 1];
        let trigger = Record::new(Value::object([("outputs", state.origin.firing.outputs.clone())]), None);
        for (reader, read) in &reads {
            readers[*reader] |= matches!(read.source, Source::Trigger | Source::TriggerOutputs)
                && trigger.is_masked_for(read);
        }
        let mut reads_of: Vec<Option<Vec<Read<'_>>>> = vec![None; plan.actions.len()];
        for (id, step) in &state.steps {
            let (position, sent) = (id.action(), viewer.secrets_for(*id, step));
            let record = Record::of_step(step, sent.as_ref());
            if record.stored == record.shown {
                continue;
            }
            // A server that repeats a secret may also repeat it in a form that no mask finds.
            readers[position] |= plan.actions[position].follows_response
                && sent.is_some_and(|sent| sent.occur_in(&record.stored));
            let of_action = reads_of[position].get_or_insert_with(|| {
                let is_of_action = |read: &&Read<'_>| reads_action(plan, **read, &|other| other == position);
                reads.iter().filter(is_of_action).copied().collect()
            });
            for (reader, read) in of_action {
                readers[*reader] = readers[*reader] || record.is_masked_for(read);
            }
        }
        while spread(plan, &reads, &mut readers) {}
        Withheld { readers }
    }

    /// Whether any response of the run has something to mask.
    pub(super) fn has_masks(&self) -> bool {
        !self.readers.is_empty()
    }

    pub(super) fn action(&self, position: usize) -> bool {
        self.readers.get(position) == Some(&true)
    }

    pub(super) fn outputs(&self) -> bool {
        self.readers.last() == Some(&true)
    }
}

fn reads_action(plan: &Plan, (reader, read): Read<'_>, test: &dyn Fn(usize) -> bool) -> bool {
    plan.reads_action(Some(reader).filter(|reader| *reader < plan.actions.len()), read, test)
}

/// Marks the readers of marked actions and of their variables. Returns whether there were new ones.
fn spread(plan: &Plan, reads: &[Read<'_>], readers: &mut [bool]) -> bool {
    let before = readers.to_vec();
    let written = |position: usize| {
        plan.actions[position].written_variables().filter_map(|name| plan.find_variable(name))
    };
    let variables: Vec<usize> = (0..plan.actions.len()).filter(|at| before[*at]).flat_map(written).collect();
    for (position, action) in plan.actions.iter().enumerate() {
        readers[position] |= action.type_name != "InitializeVariable"
            && written(position).any(|variable| variables.contains(&variable));
    }
    for &(reader, read) in reads {
        readers[reader] = readers[reader]
            || reads_action(plan, (reader, read), &|other| readers[other])
            || plan.reads_variable(read, &|variable| variables.contains(&variable));
    }
    *readers != *before
}

/// The parts of `actions(name)` or `trigger()` that can have masks.
struct Record {
    /// As expressions read them.
    stored: Value,
    /// As the history shows them.
    shown: Value,
}

impl Record {
    fn new(stored: Value, sent: Option<&SentSecrets>) -> Record {
        let show = |part: &Value| redact(&sent.map_or_else(|| part.clone(), |sent| sent.mask(part)));
        Record { shown: Value::object(stored.entries().map(|(name, part)| (name, show(part)))), stored }
    }

    fn of_step(step: &Step, sent: Option<&SentSecrets>) -> Record {
        let error = step.error.as_ref().map(|error| error.message.as_str());
        let parts = [
            ("outputs", step.outputs.clone()),
            ("error", Value::from(error)),
            ("trackedProperties", step.tracked.clone()),
        ];
        let mut record = Record::new(Value::object(parts), sent);
        if sent.is_some() {
            // They can be computed from the step's own response.
            record.shown.insert("trackedProperties", Value::Null);
        }
        record
    }

    /// Whether the part that a reference selects has a mask.
    fn is_masked_for(&self, read: &Reference) -> bool {
        let (mut stored, mut shown) = match read.source {
            Source::Outputs | Source::TriggerOutputs => (&self.stored["outputs"], &self.shown["outputs"]),
            Source::Action | Source::Trigger => (&self.stored, &self.shown),
            _ => return self.stored != self.shown,
        };
        for name in &read.properties {
            match (stored.get(name), shown.get(name)) {
                (Some(inner), Some(inner_shown)) => (stored, shown) = (inner, inner_shown),
                // The error for a missing property can suggest another one.
                (None, None) if stored.as_object().is_some() => {
                    return !stored.entries().map(|(key, _)| key).eq(shown.entries().map(|(key, _)| key));
                }
                _ => break,
            }
        }
        stored != shown
    }
}
