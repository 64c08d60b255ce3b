//! The run that is resubmitted, with its events indexed by step.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::journal::{self, Event};
use crate::plan::Plan;
use crate::run::Run;
use crate::step::StepId;

pub(super) struct Earlier {
    /// The run after its last event.
    pub run: Run,
    /// The whole journal. An event's *position* is its index here, and position 0 is the trigger.
    pub events: Vec<Event>,
    positions: BTreeMap<StepId, Vec<usize>>,
}

impl Earlier {
    pub fn read(
        plan: Arc<Plan>,
        turns: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Earlier, String> {
        let turns: Vec<_> = turns.into_iter().collect();
        let run = Run::fold(plan, &turns).map_err(|error| error.to_string())?;
        if run.state.trigger_error().is_some() {
            return Err(
                "the run's trigger has failed, so no action has run; resubmit the whole run".to_owned()
            );
        }
        let mut events = Vec::new();
        for turn in &turns {
            events.extend(journal::decode(turn.as_ref()).map_err(|error| error.to_string())?);
        }
        let mut positions = BTreeMap::<StepId, Vec<usize>>::new();
        for (position, event) in events.iter().enumerate() {
            if let Some(step) = event.step() {
                positions.entry(step).or_default().push(position);
            }
        }
        Ok(Earlier { run, events, positions })
    }

    /// The positions of a step's events. A loop has its beginning, then one event for each iteration, and then its end.
    pub fn positions(&self, step: StepId) -> &[usize] {
        self.positions.get(&step).map_or(&[], Vec::as_slice)
    }

    /// The position of the event that has ended a step. A cancelled step has no such event.
    pub fn end_of(&self, step: StepId) -> Option<usize> {
        self.positions(step)
            .iter()
            .copied()
            .rfind(|position| matches!(self.events[*position], Event::Ended(..)))
    }

    /// The event at a position, as an event of the step `id` of the new run.
    pub fn event_for(&self, position: usize, id: StepId) -> Event {
        let mut event = self.events[position].clone();
        event.set_step(id);
        event
    }
}
