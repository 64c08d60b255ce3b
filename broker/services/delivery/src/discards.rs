//! Measures the waiting messages and dead letters that an owner would lose (`fleetline_runtime::discards`).

use std::collections::BTreeMap;
use std::time::Duration;

use fleetline_hub::stream::ReadFrom;
use fleetline_runtime::discards::{Amount, Discards, all_partitions, backlog};
use fleetline_runtime::readers::Readers;
use fleetline_types::{Offset, PartitionId};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::parked::amount::parked_anywhere;
use crate::parked::key_prefix;
use crate::service::{Delivery, REPORTS};

/// How long the nodes may take to report their positions, and how long those positions are used.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
const REPORT_LIFETIME: Duration = Duration::from_millis(500);

/// The positions of the running followers on all nodes. A follower whose records match no route rarely stores its checkpoint.
#[derive(Default)]
struct RunningPositions {
    asked_at: Option<Instant>,
    by_endpoint: BTreeMap<(String, u32), u64>,
}

impl RunningPositions {
    /// A node that doesn't answer leaves only the checkpoint, which makes the backlog larger.
    async fn get(&mut self, delivery: &Delivery, endpoint: &str, partition: PartitionId) -> Option<Offset> {
        if self.asked_at.is_none_or(|asked_at| asked_at.elapsed() >= REPORT_LIFETIME) {
            for (_, reports) in REPORTS.call_all(&*delivery.cluster, &(), REPORT_TIMEOUT).await {
                for (name, report) in reports.unwrap_or_default() {
                    for (number, running) in report.partitions {
                        let known = self.by_endpoint.entry((name.clone(), number)).or_default();
                        *known = running.next.unwrap_or(0).max(*known);
                    }
                }
            }
            self.asked_at = Some(Instant::now());
        }
        self.by_endpoint.get(&(endpoint.to_owned(), partition.0)).copied().map(Offset)
    }
}

impl Delivery {
    /// The deletion of endpoints.
    pub(crate) async fn discards_of_deletion(&self, endpoints: &[&str]) -> Discards {
        let running = Mutex::default();
        let mut measurements = Vec::new();
        for name in endpoints {
            let running = &running;
            measurements.push(async move {
                let mut amount = self.unread(name, running).await;
                amount += self.parked(name).await;
                Discards::of(format_args!("the endpoint {name}"), &amount)
            });
        }
        futures::future::join_all(measurements).await.into_iter().collect()
    }

    /// A jump of an endpoint to the present. Its parked messages stay.
    pub(crate) async fn discards_of_jump(&self, endpoint: &str) -> Discards {
        let amount = self.unread(endpoint, &Mutex::default()).await;
        Discards::of(format_args!("the endpoint {endpoint}"), &amount)
    }

    /// The deletion of all dead letters of an owner. The messages of waiting senders stay.
    pub(crate) async fn discards_of_letters(&self, owner: &str) -> Discards {
        let amount = Amount { waiting: 0, ..self.parked(owner).await };
        Discards::of(owner, &amount)
    }

    async fn parked(&self, owner: &str) -> Amount {
        parked_anywhere(&*self.cluster, &key_prefix(owner)).await
    }

    async fn unread(&self, endpoint: &str, running: &Mutex<RunningPositions>) -> Amount {
        let hub = self.cluster.hub();
        let find = move |partition| async move {
            let found =
                self.of_partition(partition).await?.into_iter().find(|reader| reader.name == endpoint);
            let Some(mut reader) = found else { return Ok(None) };
            reader.processed =
                reader.processed.max(running.lock().await.get(self, endpoint, partition).await);
            Ok(Some(reader))
        };
        backlog(&*hub, all_partitions(&*hub), ReadFrom::Latest, find).await
    }
}
