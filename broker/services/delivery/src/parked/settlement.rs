//! Deletes the dead letters whose messages a replay has delivered, or has added to the results of their windows.
//!
//! Invariant: only a letter from before the replay is deleted. A destination that stores positions also reports success for an
//! output that it skips, and after a failover that can be an output that this replay has made a dead letter.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use fleetline_hub::stream::HubError;
use fleetline_routes::{Output, Position, Scope};
use fleetline_runtime::documents::Versioned;
use fleetline_types::Offset;

use super::store::BULK_DOCUMENTS;
use super::{Change, ParkedId, Parking};

/// For each record that has dead letters from before the replay: the routes and scopes of its delivered outputs.
#[derive(Default)]
pub(crate) struct Replayed(BTreeMap<u64, Vec<(Arc<str>, Scope)>>);

impl Parking {
    /// Adds those of these outputs to `replayed` whose delivery can settle a dead letter.
    pub(crate) fn find_replayed(&self, outputs: &[Output], replayed: &mut Replayed) {
        let index = self.index.lock();
        if index.before_replay == 0 {
            return;
        }
        for output in outputs {
            let id = self.id(Position::before(output));
            if index.letters_before_replay(id).next().is_some() {
                replayed.0.entry(id.offset).or_default().push((output.route.clone(), output.scope));
            }
        }
    }

    /// Records that these outputs were delivered. The scheduler deletes their dead letters.
    pub(crate) fn add_replayed(&self, replayed: Replayed) {
        if replayed.0.is_empty() {
            return;
        }
        let mut known = self.replayed.lock();
        for (offset, outputs) in replayed.0 {
            known.0.entry(offset).or_default().extend(outputs);
        }
        self.chores.notify_one();
    }

    /// Both steps at once, for outputs from the log that have just been delivered.
    pub(crate) fn delivered(&self, outputs: &[Output]) {
        let mut replayed = Replayed::default();
        self.find_replayed(outputs, &mut replayed);
        self.add_replayed(replayed);
    }

    /// Deletes the letters that stand for the recorded outputs.
    pub(crate) async fn settle(&self) -> Result<(), HubError> {
        let replayed = std::mem::take(&mut *self.replayed.lock());
        let outcome = self.delete_replayed(&replayed).await;
        if outcome.is_err() {
            self.add_replayed(replayed);
        }
        outcome
    }

    /// The next unchecked letter that its window has left out, if the replay has passed its record.
    pub(super) fn next_left_out(&self) -> Option<ParkedId> {
        let start = self.last_checked.lock().map_or(Bound::Unbounded, Bound::Excluded);
        self.index
            .lock()
            .left_out
            .range((start, Bound::Unbounded))
            .next()
            .copied()
            .filter(|id| id.offset < self.passed())
    }

    /// Deletes the next letter if its window no longer leaves it out. A result is an output of its group's first message, so it is
    /// delivered or parked when the replay has passed any message of the group.
    pub(crate) async fn settle_left_out<F: Future<Output = Result<bool, HubError>>>(
        &self,
        has_aggregated: impl FnOnce(Offset, String) -> F,
    ) -> Result<(), HubError> {
        let Some(id) = self.next_left_out() else { return Ok(()) };
        if let Versioned { version, value: Some(letter) } = self.get(id).await?
            && letter.is_left_out()
            && letter.offset == Some(id.offset)
            && letter.precedes(self.generation)
            && has_aggregated(Offset(id.offset), letter.route.clone()).await?
        {
            self.change(vec![Change { id, version, parked: None }]).await?;
        }
        *self.last_checked.lock() = Some(id);
        // A check can compute a window, so the other chores get a turn before the next letter.
        self.chores.notify_one();
        Ok(())
    }

    async fn delete_replayed(&self, replayed: &Replayed) -> Result<(), HubError> {
        let mut deletions = Vec::new();
        for (offset, outputs) in &replayed.0 {
            let record = self.id(Position::at(*offset));
            let ids: Vec<ParkedId> = self.index.lock().letters_before_replay(record).collect();
            for id in ids {
                let Versioned { version, value: Some(letter) } = self.get(id).await? else { continue };
                if !letter.is_held
                    && letter.offset == Some(*offset)
                    && letter.precedes(self.generation)
                    && outputs.iter().any(|(route, scope)| letter.stands_for(route, *scope))
                {
                    deletions.push(Change { id, version, parked: None });
                }
                if deletions.len() == BULK_DOCUMENTS {
                    self.change(std::mem::take(&mut deletions)).await?;
                }
            }
        }
        self.change(deletions).await.map(drop)
    }
}
