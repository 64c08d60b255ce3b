//! [`Lane`], outputs that are sent in order. It chooses the size of each batch, and splits a failed batch until one output has
//! failed alone. It does no I/O.

use std::sync::Arc;

use fleetline_routes::Output;

use crate::failure::Failure;
use crate::parked::sender_hash;

/// Outputs that are sent in order.
pub(crate) struct Lane {
    /// A call that outlasts its caller shares them.
    pub(crate) outputs: Arc<Vec<Output>>,
    /// How many of the first outputs have been delivered or parked.
    pub(crate) finished: usize,
    /// The most outputs in the next batch.
    pub(crate) limit: usize,
    /// While a failed batch is being split: the index at which that batch ends.
    failed_end: usize,
    /// The index after the latest output that has failed alone.
    passed_end: Option<usize>,
}

impl Lane {
    pub(crate) fn new(outputs: Vec<Output>) -> Lane {
        Lane { outputs: Arc::new(outputs), finished: 0, limit: usize::MAX, failed_end: 0, passed_end: None }
    }

    /// Spreads outputs over at most `count` lanes by their senders. The first output is in the first lane.
    pub(crate) fn spread(outputs: Vec<Output>, count: usize) -> Vec<Lane> {
        if count <= 1 && !outputs.is_empty() {
            return vec![Lane::new(outputs)];
        }
        let mut lanes: Vec<Vec<Output>> = std::iter::repeat_with(Vec::new).take(count.max(1)).collect();
        for output in outputs {
            lanes[(sender_hash(output.message.key()) % count as u64) as usize].push(output);
        }
        lanes.retain(|lane| !lane.is_empty());
        lanes.sort_by_key(|lane| lane[0].message.offset);
        lanes.into_iter().map(Lane::new).collect()
    }

    /// The unfinished outputs.
    pub(crate) fn rest(&self) -> &[Output] {
        &self.outputs[self.finished..]
    }

    /// The outputs that the next batch may have.
    pub(crate) fn offered(&self) -> &[Output] {
        &self.rest()[..self.rest().len().min(self.limit)]
    }

    pub(crate) fn is_splitting(&self) -> bool {
        self.finished < self.failed_end
    }

    /// Whether some outputs of a record are finished, and others aren't.
    pub(crate) fn is_inside_record(&self) -> bool {
        let offset = |output: &Output| output.message.offset;
        self.outputs[..self.finished].last().map(offset) == self.rest().first().map(offset)
    }

    /// The next `count` outputs were delivered.
    pub(crate) fn delivered(&mut self, count: usize) {
        self.finished += count;
        self.limit = match self.failed_end.saturating_sub(self.finished) {
            0 => self.limit.saturating_mul(2),
            suspects => suspects.div_ceil(2),
        };
    }

    /// A batch of the next `count` outputs has failed. `suspect` is the likely cause. A wrong guess at most doubles the calls,
    /// because halving follows each guess.
    pub(crate) fn split(&mut self, count: usize, failure: &Failure, suspect: Option<usize>) {
        self.failed_end = self.finished + count;
        let guess = suspect.unwrap_or(count / 2);
        let limit = match failure {
            Failure::Refused { index, .. } => index.filter(|index| *index < count).unwrap_or(guess),
            // In an outage, the first output fails alone too.
            _ if self.finished == 0 => 1,
            _ => guess,
        };
        self.limit = limit.max(1);
    }

    /// Goes on after an output that has failed alone. The next batch is as long as the run of good outputs before it.
    pub(crate) fn pass(&mut self) {
        self.limit = self.passed_end.map_or(usize::MAX, |end| (self.finished - end).max(1));
        self.finished += 1;
        self.passed_end = Some(self.finished);
        self.failed_end = 0;
    }
}
