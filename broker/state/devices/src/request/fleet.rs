//! The request for a partition's indexes, counts, job results and assignments, and its response.

use bytes::Bytes;
use prost::{Message, Oneof};

use super::DeviceView;
use crate::index::IndexesRow;
use crate::rows::{Counted, DeviceKey, JobResultRow, TwinRow};

/// The number of a partition's results or assignments in one state.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Count {
    /// The number of the job, configuration or rollout.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The state.
    #[prost(uint32, tag = "2")]
    pub state: u32,
    /// Devices and modules in that state; never 0.
    #[prost(uint64, tag = "3")]
    pub devices: u64,
}

/// A job's result for one identity.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct JobResult {
    /// The job's number.
    #[prost(uint64, tag = "1")]
    pub job: u64,
    /// The identity.
    #[prost(message, required, tag = "2")]
    pub key: DeviceKey,
    /// The result.
    #[prost(message, required, tag = "3")]
    pub row: JobResultRow,
}

/// Asks a partition's leader about the state of fleet management.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FleetAsk {
    #[prost(oneof = "Question", tags = "1, 2, 3, 4, 5, 6, 7")]
    pub(crate) question: Option<Question>,
}

#[derive(Clone, PartialEq, Eq, Oneof)]
pub(crate) enum Question {
    #[prost(bool, tag = "1")]
    Indexes(bool),
    #[prost(message, tag = "2")]
    Counts(AskCounts),
    #[prost(message, tag = "3")]
    ResultsOf(AskResultsOf),
    #[prost(message, tag = "4")]
    Results(AskResults),
    #[prost(message, tag = "5")]
    Assigned(AskAssigned),
    #[prost(message, tag = "6")]
    Twins(AskTwins),
    #[prost(message, tag = "7")]
    TwinsAt(AskTwinsAt),
}

/// The two lists have the same length.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct AskTwinsAt {
    #[prost(message, repeated, tag = "1")]
    pub(crate) keys: Vec<DeviceKey>,
    #[prost(uint64, repeated, tag = "2")]
    pub(crate) offsets: Vec<u64>,
}

/// The twin that an identity had when a record was stored.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct TwinAt {
    /// Its tags and properties; `None` if the identity is unknown.
    #[prost(message, optional, tag = "1")]
    pub twin: Option<TwinRow>,
    /// The answer also holds for the stored records up to this offset, which is excluded.
    #[prost(uint64, tag = "2")]
    pub until: u64,
    /// For the tags, the desired and the reported properties: records before this offset may have had another version, which the
    /// history had no room for.
    #[prost(uint64, repeated, tag = "3")]
    pub exact_from: Vec<u64>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct AskTwins {
    #[prost(message, repeated, tag = "1")]
    pub(crate) keys: Vec<DeviceKey>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct AskCounts {
    #[prost(enumeration = "Counted", tag = "1")]
    pub(crate) of: i32,
    #[prost(uint64, repeated, tag = "2")]
    pub(crate) numbers: Vec<u64>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct AskResultsOf {
    #[prost(message, required, tag = "1")]
    pub(crate) key: DeviceKey,
    #[prost(uint64, repeated, tag = "2")]
    pub(crate) jobs: Vec<u64>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct AskResults {
    #[prost(uint64, tag = "1")]
    pub(crate) job: u64,
    #[prost(uint32, tag = "2")]
    pub(crate) state: u32,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) from: Bytes,
    #[prost(uint32, tag = "4")]
    pub(crate) limit: u32,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct AskAssigned {
    #[prost(uint64, tag = "1")]
    pub(crate) number: u64,
    #[prost(uint32, repeated, tag = "2")]
    pub(crate) states: Vec<u32>,
    #[prost(uint64, optional, tag = "3")]
    pub(crate) until_ms: Option<u64>,
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) from: Bytes,
    #[prost(uint32, tag = "5")]
    pub(crate) limit: u32,
}

impl FleetAsk {
    /// Asks for [`DeviceQuery::indexes`].
    pub fn indexes() -> FleetAsk {
        FleetAsk { question: Some(Question::Indexes(true)) }
    }

    /// Asks for [`DeviceQuery::counts`].
    pub fn counts(of: Counted, numbers: Vec<u64>) -> FleetAsk {
        FleetAsk { question: Some(Question::Counts(AskCounts { of: of as i32, numbers })) }
    }

    /// Asks for one identity's results of these jobs, or of all jobs if the list is empty.
    pub fn results_of(key: DeviceKey, jobs: Vec<u64>) -> FleetAsk {
        FleetAsk { question: Some(Question::ResultsOf(AskResultsOf { key, jobs })) }
    }

    /// Asks for [`DeviceQuery::job_results`].
    pub fn results(job: u64, state: u32, from: Bytes, limit: u32) -> FleetAsk {
        FleetAsk { question: Some(Question::Results(AskResults { job, state, from, limit })) }
    }

    /// Asks for the views of the identities of [`DeviceQuery::assigned`].
    pub fn assigned(
        number: u64,
        states: Vec<u32>,
        until_ms: Option<u64>,
        from: Bytes,
        limit: u32,
    ) -> FleetAsk {
        let ask = AskAssigned { number, states, until_ms, from, limit };
        FleetAsk { question: Some(Question::Assigned(ask)) }
    }

    /// Asks for the views of those of these identities that exist. If [`FleetAnswer::next`] is set, the answer has reached its
    /// size limit, and the caller must ask again for the remaining identities.
    pub fn twins(keys: Vec<DeviceKey>) -> FleetAsk {
        FleetAsk { question: Some(Question::Twins(AskTwins { keys })) }
    }

    /// Asks for the twins that these identities had at these offsets, from feature level 4 on. If the answer reaches its size
    /// limit, it has only the first twins.
    pub fn twins_at(senders: impl IntoIterator<Item = (DeviceKey, u64)>) -> FleetAsk {
        let (keys, offsets) = senders.into_iter().unzip();
        FleetAsk { question: Some(Question::TwinsAt(AskTwinsAt { keys, offsets })) }
    }

    /// Whether the leader answers without confirming its leadership with a quorum.
    pub fn allows_stale_answer(&self) -> bool {
        matches!(self.question, Some(Question::Twins(_) | Question::TwinsAt(_)))
    }
}

/// The answer to a [`FleetAsk`]. The question determines which fields are set.
#[derive(Clone, PartialEq, Message)]
pub struct FleetAnswer {
    /// The partition's indexes.
    #[prost(message, optional, tag = "1")]
    pub indexes: Option<IndexesRow>,
    /// Counts.
    #[prost(message, repeated, tag = "2")]
    pub counts: Vec<Count>,
    /// Job results.
    #[prost(message, repeated, tag = "3")]
    pub results: Vec<JobResult>,
    /// Identities with an assignment, or the identities whose twins were asked for.
    #[prost(message, repeated, tag = "4")]
    pub views: Vec<DeviceView>,
    /// The row key at which the next page begins; empty at the end.
    #[prost(bytes = "bytes", tag = "5")]
    pub next: Bytes,
    /// The answers to [`FleetAsk::twins_at`], in the order of the request.
    #[prost(message, repeated, tag = "6")]
    pub twins_at: Vec<TwinAt>,
}
