//! Shows the stored losses in health and in the REST API, and acknowledges them.
//!
//! The leader of the partition that has the documents reports the health issues.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_access::Action;
use fleetline_access::audit::Kind;
use fleetline_access::route::Route;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::devices::hub::{AskError, DeviceHub};
use fleetline_hub::http::mount::HttpMount;
use fleetline_hub::http::rest::{
    Endpoint, RestApi, RestError, RestRequest, RestResult, from_json, json_response,
};
use fleetline_hub::periodic;
use fleetline_types::PartitionId;
use fleetline_types::utc::format_time;
use http::StatusCode;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{HOME, LOSSES, Loss};
use crate::health::{Finding, issue};
use crate::holds::Holds;
use crate::lag::name_partitions;
use crate::leader::{leading_term, wait_for};
use crate::service::Service;

/// How often the leader reads the documents.
const READ_INTERVAL: Duration = Duration::from_secs(2);
const BODY_BYTES_MAX: usize = 4 << 10;
/// Stands for all readers in a request.
const ALL_READERS: &str = "*";

/// The losses of one reader.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Summary {
    pub(crate) reader: String,
    /// The records of `partitions`, and the rejected messages.
    pub(crate) records: u64,
    first_ms: u64,
    last_ms: u64,
    partitions: Vec<Share>,
}

impl Summary {
    fn issue(&self) -> Finding {
        let reader = &self.reader;
        let missed: u64 = self.partitions.iter().map(|share| share.records).sum();
        let rejected = self.records - missed;
        let (mut what, mut todo) = (Vec::new(), Vec::new());
        if missed > 0 {
            what.push(format!(
                "the reader {reader} has missed {missed} records, which were deleted or damaged before it got them"
            ));
            todo.push("unless a disk was damaged, raise the retention size or add disk space; `fleetline loss list` shows the partitions");
        }
        if rejected > 0 {
            what.push(format!(
                "the hub has rejected {rejected} messages from {reader}, which have no dead letters"
            ));
            todo.push("the log names the rejected messages and the reasons");
        }
        let what = format!("{}, most recently at {}", what.join(", and "), format_time(self.last_ms));
        let todo = format!("{}, and `fleetline loss ack {reader}` ends this issue", todo.join("; "));
        issue("reader-lost-records", reader, what, todo)
    }
}

/// A partition's share of a [`Summary`].
#[derive(Clone, Debug, Serialize)]
struct Share {
    partition: u32,
    name: String,
    records: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Acknowledgement {
    reader: String,
}

/// The service that reports `reader-lost-records`, and serves `/hub/losses`.
pub struct LossReport {
    cluster: Arc<dyn Cluster>,
    holds: Holds,
    /// The result of the leader's last read.
    known: Mutex<Vec<Summary>>,
}

impl LossReport {
    /// The service of a node.
    pub fn new(cluster: Arc<dyn Cluster>, holds: Holds) -> Arc<LossReport> {
        Arc::new(LossReport { cluster, holds, known: Mutex::default() })
    }

    fn summarize(&self, losses: impl IntoIterator<Item = Loss>) -> Vec<Summary> {
        let streams = self.cluster.hub().streams();
        let mut summaries: BTreeMap<String, Summary> = BTreeMap::new();
        for loss in losses.into_iter().filter(|loss| loss.records > 0) {
            let Loss { reader, partition, is_rejected, records, first_ms, last_ms, .. } = loss;
            let new =
                Summary { reader: reader.clone(), records: 0, first_ms, last_ms, partitions: Vec::new() };
            let summary = summaries.entry(reader).or_insert(new);
            summary.records += records;
            summary.first_ms = summary.first_ms.min(first_ms);
            summary.last_ms = summary.last_ms.max(last_ms);
            if is_rejected {
                continue;
            }
            let name = name_partitions(&streams, &[PartitionId(partition)]);
            let place = summary.partitions.partition_point(|share| share.partition < partition);
            summary.partitions.insert(place, Share { partition, name, records });
        }
        summaries.into_values().collect()
    }

    /// Reads the losses without waking their partition.
    async fn refresh(&self) {
        let devices = self.cluster.devices();
        match LOSSES.scan(&*devices, HOME, "").unconfirmed().all().await {
            Ok(all) => *self.known.lock() = self.summarize(all.into_iter().map(|entry| entry.value)),
            Err(error) => tracing::debug!(%error, "the stored losses can't be read"),
        }
    }

    async fn stored(&self) -> Result<Vec<Loss>, AskError> {
        let devices = self.cluster.devices();
        let entries = LOSSES.scan(&*devices, HOME, "").all().await?;
        Ok(entries.into_iter().map(|entry| entry.value).collect())
    }

    /// Ends the reports of one reader's losses, or of all losses, and returns them.
    ///
    /// A document stays while its reader exists, because the reader may not have passed the lost records yet.
    pub(crate) async fn acknowledge(&self, reader: &str) -> Result<Vec<Summary>, AskError> {
        let devices = self.cluster.devices();
        let mut acknowledged = Vec::new();
        for loss in self.stored().await? {
            let is_meant = loss.records > 0 && (reader == ALL_READERS || reader == loss.reader);
            if loss.records > 0 && !is_meant {
                continue;
            }
            let stays =
                !loss.is_rejected && self.holds.may_exist(&loss.reader, PartitionId(loss.partition)).await;
            let change = |stored: Option<&Loss>| {
                Ok::<_, AskError>(match stored {
                    Some(stored) if stored.records > 0 && !is_meant => Some(stored.clone()),
                    Some(stored) if stays => Some(Loss { records: 0, assumed_from: None, ..stored.clone() }),
                    _ => None,
                })
            };
            let updated = LOSSES.update(&*devices, HOME, &loss.key(), change).await?;
            acknowledged.extend(updated.before.filter(|_| is_meant));
        }
        self.refresh().await;
        Ok(self.summarize(acknowledged))
    }

    async fn serve_list(self: Arc<Self>) -> RestResult {
        let losses = self.summarize(self.stored().await?);
        Ok(json_response(StatusCode::OK, &json!({ "losses": losses })))
    }

    async fn serve_acknowledgement(self: Arc<Self>, mut request: RestRequest) -> RestResult {
        let Acknowledgement { reader } = from_json(&request.read_body(BODY_BYTES_MAX).await?)
            .map_err(|error| RestError::invalid(format!("the body is invalid: {error}")))?;
        request.set_audited_object(reader.clone());
        let losses = self.acknowledge(&reader).await?;
        if losses.is_empty() && reader != ALL_READERS {
            return Err(RestError::not_found(format!("the reader {reader:?} has no loss to acknowledge")));
        }
        let describe = |loss: &Summary| format!("{} missed {} records", loss.reader, loss.records);
        request.audited_details().set(|| losses.iter().map(describe).collect());
        Ok(json_response(StatusCode::OK, &json!({ "losses": losses })))
    }
}

impl RestApi for LossReport {
    const KIND: &'static str = "hub";
    const PREFIX: &'static str = "/hub/losses";
    const ROUTES: &'static [Endpoint<Self>] = &[
        Endpoint(
            Route::new(
                "GET /hub/losses",
                Action::ReadStatus,
                "List the records that the hub's readers have missed",
            ),
            |report, _| Box::pin(report.serve_list()),
        ),
        Endpoint(
            Route::new("POST /hub/losses/ack", Action::WriteSettings, "Acknowledge the losses of a reader")
                .audited(Kind::Hub, "acknowledge losses"),
            |report, request| Box::pin(report.serve_acknowledgement(request)),
        ),
    ];

    fn device_hub(&self) -> Arc<dyn DeviceHub> {
        self.cluster.devices()
    }
}

#[async_trait]
impl Service for LossReport {
    async fn run(self: Arc<Self>) {
        let devices = self.cluster.devices();
        loop {
            if leading_term(&*devices, HOME).is_none() {
                self.known.lock().clear();
                wait_for(&*self.cluster, || leading_term(&*devices, HOME)).await;
            }
            self.refresh().await;
            periodic::tick(READ_INTERVAL).await;
        }
    }

    fn http_routes(self: Arc<Self>) -> Option<Arc<dyn HttpMount>> {
        Some(self)
    }

    fn health_issues(&self) -> Vec<Finding> {
        if leading_term(&*self.cluster.devices(), HOME).is_none() {
            return Vec::new();
        }
        self.known.lock().iter().map(Summary::issue).collect()
    }
}
