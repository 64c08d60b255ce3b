//! The check that refuses a change that would discard data, unless its request confirms that.
//!
//! The code that makes a change measures its [`Discards`], and passes them through [`Consent::check`] before it writes anything.
//! Changes of hub settings and of named streams can affect any service, so [`DiscardCheck`] measures those.
//!
//! Invariants:
//! 1. An amount that can't be measured never counts as zero.
//! 2. A confirmed request measures nothing, so it also works while partitions are unavailable.
//! 3. The amount is that at the start of the request. Records that arrive during the request don't count.
//!
//! Not here: requests in Azure's and Kafka's protocols, which count as confirmed.

mod amount;
mod backlog;
mod retention;

use std::fmt;
use std::sync::Arc;

use fleetline_hub::cluster::Cluster;
use fleetline_hub::http::rest::RestError;
use fleetline_hub::named_streams::{NamedStream, StreamRetention};
use fleetline_hub::stream::HubError;
use fleetline_settings::Setting;
use fleetline_settings::definitions::retention::{HubRetention, RETENTION};
use fleetline_types::confirmation::{CAUSE, DISCARD, HEADER, HTTP_HINT, REFUSAL};
use futures::future::join_all;
use http::{HeaderMap, StatusCode};
use serde::Deserialize;
use serde_json::Value;

pub use self::amount::{Amount, all_partitions, measure};
pub use self::backlog::{backlog, backlog_of};
pub use self::retention::of_hub_retention;
use crate::readers::{Readers, SettingChange};

/// The most items that a refusal names.
const NAMED_MAX: usize = 20;

/// Whether a request may discard data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(clippy::exhaustive_enums, reason = "a request is confirmed or not")]
pub enum Consent {
    /// The request confirms it.
    Given,
    /// The request succeeds only if it discards nothing.
    Missing,
}

impl Consent {
    /// The consent of an HTTP request.
    pub fn of(headers: &HeaderMap) -> Consent {
        let is_given = headers.get(HEADER).is_some_and(|value| value == DISCARD);
        if is_given { Consent::Given } else { Consent::Missing }
    }

    /// Lets a change pass. `discards` is awaited only without consent.
    ///
    /// # Errors
    /// The change would discard data.
    pub async fn check(self, discards: impl Future<Output = Discards>) -> Result<(), Unconfirmed> {
        if self == Consent::Given {
            return Ok(());
        }
        discards.await.refuse()
    }
}

/// The data that a change would discard, as one phrase for each item that loses any.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Discards(pub Vec<String>);

impl Discards {
    /// The amount that one item loses. `subject` is a phrase such as "the endpoint db".
    pub fn of(subject: impl fmt::Display, amount: &Amount) -> Discards {
        Discards(Vec::from_iter(amount.describe(&subject.to_string())))
    }

    /// The outcome for a request without consent.
    ///
    /// # Errors
    /// Anything would be discarded.
    pub fn refuse(self) -> Result<(), Unconfirmed> {
        if self.0.is_empty() { Ok(()) } else { Err(Unconfirmed(self)) }
    }
}

impl FromIterator<Discards> for Discards {
    fn from_iter<I: IntoIterator<Item = Discards>>(all: I) -> Discards {
        Discards(all.into_iter().flat_map(|discards| discards.0).collect())
    }
}

/// The refusal of a change that would discard data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unconfirmed(Discards);

impl fmt::Display for Unconfirmed {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let items = &self.0.0;
        let (named, more) = items.split_at(items.len().min(NAMED_MAX));
        write!(out, "{REFUSAL}{}", named.join("; "))?;
        if more.is_empty() { Ok(()) } else { write!(out, "; and data of {} more items", more.len()) }
    }
}

impl std::error::Error for Unconfirmed {}

impl From<Unconfirmed> for RestError {
    fn from(refusal: Unconfirmed) -> RestError {
        RestError::new(StatusCode::CONFLICT, format!("{refusal}{HTTP_HINT}")).with_cause(CAUSE)
    }
}

impl From<Unconfirmed> for HubError {
    fn from(refusal: Unconfirmed) -> HubError {
        HubError::Invalid(refusal.to_string())
    }
}

/// Measures the changes of hub settings and of named streams.
#[derive(Clone)]
pub struct DiscardCheck {
    cluster: Arc<dyn Cluster>,
    readers: Vec<Arc<dyn Readers>>,
}

impl DiscardCheck {
    /// The check of a hub with these readers.
    pub fn new(cluster: Arc<dyn Cluster>, readers: Vec<Arc<dyn Readers>>) -> DiscardCheck {
        DiscardCheck { cluster, readers }
    }

    /// The replacement of a setting's value. Both values are valid and complete.
    pub async fn of_setting(&self, setting: &Setting, before: &Value, after: &Value) -> Discards {
        if before == after {
            return Discards::default();
        }
        if setting.name == RETENTION.name {
            return match HubRetention::deserialize(after) {
                Ok(wanted) => of_hub_retention(&*self.cluster, &wanted).await,
                Err(error) => Discards::of("the hub", &Amount::unknown(error)),
            };
        }
        let change = SettingChange { name: setting.name, before, after };
        let mut asked = Vec::new();
        for readers in &self.readers {
            asked.push(readers.discarded_by(change));
        }
        join_all(asked).await.into_iter().collect()
    }

    /// The change of a stream's retention or compaction. `hub` is the hub's retention after the change.
    pub async fn of_stream_change(
        &self,
        stream: &NamedStream,
        wanted: StreamRetention,
        is_compacted: bool,
        hub: &HubRetention,
    ) -> Discards {
        let amount = retention::of_stream(&*self.cluster, stream, wanted, is_compacted, hub).await;
        Discards::of(format_args!("the stream {}", stream.name), &amount)
    }

    /// The deletion of a stream. Its partitions also hold the dead letters of its records.
    pub async fn of_stream_deletion(&self, stream: &NamedStream) -> Discards {
        let hub = self.cluster.hub();
        let (hub, is_compacted) = (&*hub, hub.streams().compaction_of(stream.number).is_some());
        let amount = measure(stream.partition_ids(), |partition| async move {
            let records = retention::stored_records(hub, partition).await?;
            let mut amount = Amount::default();
            *(if is_compacted { &mut amount.records_max } else { &mut amount.records }) = records;
            for readers in &self.readers {
                amount += readers.parked_in(partition).await?;
            }
            Ok(amount)
        });
        let amount = amount.await;
        Discards::of(format_args!("the stream {}", stream.name), &amount)
    }
}
