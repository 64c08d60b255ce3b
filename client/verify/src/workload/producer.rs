//! The only producer of one partition. It keeps several sends in flight, and records their outcomes in order.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use fleetline_checker::streaming::body;
use fleetline_client::{BatchReceipt, PartitionId, Producer, Record, SendError};

use super::Context;
use crate::event::{Event, PARTITIONS, RECORDS_MAX, SendResult, StreamEvent, Workload};

const IN_FLIGHT_MAX: usize = 4;
/// A higher rate makes the batches larger instead.
const SENDS_PER_SECOND_MAX: u32 = 100;

pub async fn run(context: Arc<Context>, producer: Producer, partition: u8) {
    let mut keys = (0u32..).map(|number| format!("key-{number}"));
    let key = keys.find(|key| producer.partition_of(key).index() == u32::from(partition)).unwrap_or_default();
    let count =
        context.rate.div_ceil(u32::from(PARTITIONS) * SENDS_PER_SECOND_MAX).clamp(1, RECORDS_MAX as u32);
    let mut ticks =
        context.ticks(Duration::from_secs(u64::from(count) * u64::from(PARTITIONS)) / context.rate);
    let record = |event| context.record_stream(partition, event);
    let mut in_flight: VecDeque<(u64, BatchReceipt)> = VecDeque::new();
    let mut next = 0;
    while !(context.is_stopping() && in_flight.is_empty()) {
        let has_room = in_flight.len() < IN_FLIGHT_MAX;
        let oldest = async {
            let (invoke, receipt) = in_flight.front_mut()?;
            Some((*invoke, receipt.count() as u8, receipt.await))
        };
        tokio::select! {
            Some((invoke, count, result)) = oldest => {
                in_flight.pop_front();
                record(StreamEvent::Sent { count, invoke, result: classify(result.as_ref().map(|stored| stored.first.0)) }).await;
                if let Err(error) = result {
                    context.back_off(Workload::Stream, error).await;
                }
            }
            _ = ticks.tick(), if has_room => {
                let Some(invoke) = record(StreamEvent::Sending { count: count as u8 }).await else { continue };
                let bodies: Vec<_> = (next..next + u64::from(count)).map(|sequence| body(partition.into(), sequence)).collect();
                next += u64::from(count);
                let records: Vec<Record<'_>> = bodies.iter().map(|body| Record::new(&key, body)).collect();
                match producer.send_many(records).await {
                    Ok(receipts) => in_flight.extend(receipts.into_iter().map(|receipt| (invoke, receipt))),
                    Err(error) => {
                        context.journal.record(Event::Abandoned(format!("the producer takes no records: {error}")));
                        return;
                    }
                }
            }
        }
    }
    let end = context.end_of(Workload::Stream, &context.start.stream, PartitionId(partition.into())).await;
    record(StreamEvent::End { offset: end.0 }).await;
}

fn classify(result: Result<u64, &SendError>) -> SendResult {
    match result {
        Ok(offset) => SendResult::Stored(offset),
        Err(SendError::Failed(_)) => SendResult::Failed,
        Err(SendError::Unknown(_)) => SendResult::Unknown,
    }
}
