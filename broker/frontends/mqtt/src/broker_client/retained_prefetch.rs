//! Looks up the retained messages of many new subscriptions at the same time.
//!
//! Each lookup is a round trip to a leader, and a client's other messages wait for all of them. Most lookups find one small
//! message or none. The number of concurrent lookups doubles as long as their results are small.

use std::sync::Arc;

use fleetline_hub::stream::HubError;
use fleetline_topics_service::{RetainedCursor, RetainedReader};
use fleetline_types::PartitionId;
use futures::future::join_all;

use super::connection::Connection;
use super::subscriptions::{PendingRetained, Stage, Subscriptions};

/// Subscriptions in one survey.
const SURVEYED_MAX: usize = 1000;
/// Lookups at the same time.
const WIDTH_MAX: u8 = 64;
/// Bytes of the results that wait for their turn. Results beyond that are read again later.
const BYTES_MAX: usize = 512 << 10;

/// Reads a subscription's first page. `false`: its topics retain nothing.
async fn first_page(
    reader: &Arc<RetainedReader>,
    subscriptions: &Subscriptions,
    number: u32,
    pending: &mut PendingRetained,
) -> (u32, Result<bool, HubError>) {
    let since = subscriptions.get(&number).map(|subscription| &subscription.since);
    let until =
        |partition: PartitionId| pending.until.get(&partition).or_else(|| since?.get(&partition)).copied();
    (number, reader.read_retained(&mut pending.messages, until).await)
}

impl Connection {
    /// Drops the partitions without a match for the subscriptions whose retained messages are sent next.
    async fn survey_retained(&mut self) -> Result<(), HubError> {
        let mut numbers = Vec::new();
        let mut wanted = Vec::new();
        for (number, pending) in self.retained.iter_mut().rev().take(SURVEYED_MAX) {
            if pending.stage != Stage::New {
                break;
            }
            numbers.push(*number);
            wanted.push(&mut pending.messages);
        }
        self.broker.retained.survey_retained(wanted).await?;
        for number in numbers {
            let Some(pending) = self.retained.get_mut(&number) else { continue };
            pending.stage = Stage::Surveyed;
            if pending.messages.is_finished() {
                self.retained.remove(&number);
                self.changed(number);
            }
        }
        Ok(())
    }

    /// Reads the first page for the subscriptions whose retained messages are sent next.
    pub(super) async fn prefetch_retained(&mut self) -> Result<(), HubError> {
        if self.retained.last_key_value().is_some_and(|(_, pending)| pending.stage == Stage::New) {
            return self.survey_retained().await;
        }
        let mut reads = Vec::new();
        for (number, pending) in self.retained.iter_mut().rev().take(self.prefetch_width.into()) {
            if pending.stage != Stage::Begun {
                reads.push(first_page(&self.broker.retained, &self.subscriptions, *number, pending));
            }
        }
        let outcomes = join_all(reads).await;
        let mut bytes = 0;
        let mut failure = None;
        for (number, outcome) in outcomes {
            let Some((pending, known)) = self.retained.get_mut(&number).zip(self.subscriptions.get(&number))
            else {
                continue;
            };
            match outcome {
                Ok(true) if bytes <= BYTES_MAX => {
                    bytes += pending.messages.page_bytes();
                    pending.stage = Stage::Begun;
                }
                Ok(true) => {
                    pending.messages =
                        RetainedCursor::resume(&known.row.filter, &pending.messages.row(Vec::new()))
                }
                Ok(false) => {
                    self.retained.remove(&number);
                    self.changed(number);
                }
                Err(error) => failure = Some(error),
            }
        }
        self.prefetch_width = if bytes <= BYTES_MAX { (2 * self.prefetch_width).min(WIDTH_MAX) } else { 1 };
        failure.map_or(Ok(()), Err)
    }
}
