//! Answers a [`FleetAsk`].

use std::collections::BTreeSet;

use bytes::Bytes;
use fleetline_state::StateError;
use prost::Message as _;

use super::{Answers, PAGE_BYTES_MAX, PAGE_MAX, whole_views};
use crate::query::Page;
use crate::request::{
    AskAssigned, AskResultsOf, AskTwinsAt, DeviceAnswer, DeviceView, FleetAnswer, FleetAsk, JobResult,
    Question, TwinAt,
};
use crate::rows::{Counted, DeviceKey};
use crate::twin_history::twin_at;

impl Answers<'_> {
    pub(super) fn fleet(&self, ask: &FleetAsk) -> Result<DeviceAnswer, StateError> {
        let mut answer = FleetAnswer::default();
        match &ask.question {
            Some(Question::Indexes(_)) => answer.indexes = Some(self.query.indexes()?),
            Some(Question::Counts(ask)) => answer.counts = self.query.counts(ask.of(), &ask.numbers)?,
            Some(Question::ResultsOf(ask)) => answer.results = self.results_of(ask)?,
            Some(Question::Results(ask)) => {
                let page = self.query.job_results(ask.job, ask.state, &ask.from, page_size(ask.limit))?;
                (answer.results, answer.next) = (page.rows, page.next.unwrap_or_default());
            }
            Some(Question::Assigned(ask)) => (answer.views, answer.next) = self.assigned_views(ask)?,
            Some(Question::Twins(ask)) => (answer.views, answer.next) = self.views_of(&ask.keys)?,
            Some(Question::TwinsAt(ask)) => answer.twins_at = self.twins_at(ask)?,
            None => {
                let refusal = crate::DeviceError::invalid("this node doesn't know the request").reply();
                return Ok(DeviceAnswer { error: refusal.error, ..DeviceAnswer::default() });
            }
        }
        Ok(DeviceAnswer { fleet: Some(answer), ..DeviceAnswer::default() })
    }

    fn results_of(&self, ask: &AskResultsOf) -> Result<Vec<JobResult>, StateError> {
        let counts = self.query.counts(Counted::Job, &ask.jobs)?;
        let jobs: BTreeSet<u64> = counts.into_iter().map(|count| count.number).collect();
        let mut results = Vec::new();
        for job in jobs {
            let row = self.query.job_result(job, &ask.key)?;
            results.extend(row.map(|row| JobResult { job, key: ask.key.clone(), row }));
        }
        Ok(results)
    }

    fn views_of(&self, keys: &[DeviceKey]) -> Result<(Vec<DeviceView>, Bytes), StateError> {
        let mut rows = Vec::with_capacity(keys.len());
        for key in keys {
            rows.extend(self.query.device(key)?);
        }
        whole_views(Page { rows, next: None }, PAGE_BYTES_MAX, |device| self.view(device))
    }

    fn twins_at(&self, ask: &AskTwinsAt) -> Result<Vec<TwinAt>, StateError> {
        let mut twins = Vec::with_capacity(ask.keys.len());
        let mut bytes = 0;
        for (key, offset) in ask.keys.iter().zip(&ask.offsets) {
            let twin = twin_at(self.query, key, *offset)?;
            bytes += twin.encoded_len();
            twins.push(twin);
            if bytes >= PAGE_BYTES_MAX {
                break;
            }
        }
        Ok(twins)
    }

    fn assigned_views(&self, ask: &AskAssigned) -> Result<(Vec<DeviceView>, Bytes), StateError> {
        let page =
            self.query.assigned(ask.number, &ask.states, ask.until_ms, &ask.from, page_size(ask.limit))?;
        let mut rows = Vec::with_capacity(page.rows.len());
        for assigned in &page.rows {
            rows.extend(self.query.device(&assigned.key)?);
        }
        whole_views(Page { rows, next: page.next }, PAGE_BYTES_MAX, |device| self.view(device))
    }
}

fn page_size(limit: u32) -> usize {
    (limit as usize).clamp(1, PAGE_MAX)
}
