//! The request that runs a query on one partition, and its answer. They are never stored.

use bytes::Bytes;
use prost::Message;

use crate::DeviceView;

/// Runs a query on a part of a partition.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Search {
    /// The query's text. The caller applies its `TOP`.
    #[prost(string, tag = "1")]
    pub text: String,
    /// The first row key to examine.
    #[prost(bytes = "bytes", tag = "2")]
    pub from: Bytes,
    /// The most rows or views to return.
    #[prost(uint32, tag = "3")]
    pub limit: u32,
    /// The form of the answer.
    #[prost(enumeration = "Output", tag = "4")]
    pub output: i32,
    /// Limits the query to these device IDs, or prefixes that end in `*`. Empty means all devices.
    #[prost(string, repeated, tag = "5")]
    pub devices: Vec<String>,
    /// The jobs whose results `devices.jobs` has, in ascending order of their numbers.
    #[prost(message, repeated, tag = "6")]
    pub jobs: Vec<SearchedJob>,
    /// The search continues a scan. It may examine more rows, and it waits for the node's other scans.
    #[prost(bool, tag = "7")]
    pub is_long: bool,
    /// The leader answers from its applied state, without confirming that it still leads.
    #[prost(bool, tag = "8")]
    pub skip_barrier: bool,
}

/// The output that a [`Search`] returns for the matching rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Output {
    /// The query's selection: [`Found::rows`], or [`Found::groups`] for an aggregate.
    Selected = 0,
    /// [`Found::views`].
    Views = 1,
    /// Only [`Found::matched`].
    Count = 2,
}

/// A job as the catalog describes it. A partition knows only its number.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SearchedJob {
    /// The number in the keys of its results.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// Its `jobId`.
    #[prost(string, tag = "2")]
    pub id: String,
    /// Its `jobType`.
    #[prost(string, tag = "3")]
    pub kind: String,
    /// When it was created.
    #[prost(uint64, tag = "4")]
    pub created_ms: u64,
}

/// The answer to a [`Search`].
#[derive(Clone, PartialEq, Message)]
pub struct Found {
    /// The selected rows, in the order of their keys.
    #[prost(message, repeated, tag = "1")]
    pub rows: Vec<FoundRow>,
    /// The matching identities, in the order of their keys.
    #[prost(message, repeated, tag = "2")]
    pub views: Vec<DeviceView>,
    /// Partial aggregates, for `fleetline_query::Groups::merge`.
    #[prost(string, tag = "3")]
    pub groups: String,
    /// The number of matching rows.
    #[prost(uint64, tag = "4")]
    pub matched: u64,
    /// The number of rows that were read.
    #[prost(uint64, tag = "5")]
    pub examined: u64,
    /// The key at which the search continues, or `None` at the partition's end.
    #[prost(bytes = "bytes", optional, tag = "6")]
    pub next: Option<Bytes>,
    /// The search has stopped because it has done as much work as one request may do.
    #[prost(bool, tag = "7")]
    pub is_exhausted: bool,
    /// How the rows were found, such as `scan` or `index on tags.site`.
    #[prost(string, tag = "8")]
    pub plan: String,
}

/// A row of a query's result.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FoundRow {
    /// Its key within the partition.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// Its JSON text.
    #[prost(bytes = "bytes", tag = "2")]
    pub json: Bytes,
}
