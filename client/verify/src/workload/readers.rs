//! The two readers of a partition of the run's stream. One follows the producer. The other reads each record again, shortly
//! before retention may delete it or at the end of the run.

use std::sync::Arc;
use std::time::Duration;

use fleetline_client::model::ReadFrom;
use fleetline_client::{ConsumeError, Consumer, ConsumerOptions, Offset, PartitionId};
use tokio::time::sleep;

use super::{Context, sequences};
use crate::event::{StreamEvent, Workload};

/// How often the second reader looks for records that are due.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub async fn read(context: Arc<Context>, partition: u8) {
    let mut consumer = consumer(&context, partition, 0);
    loop {
        read_batch(&context, &mut consumer, |offset, records| StreamEvent::Read { offset, records }).await;
    }
}

pub async fn reread(context: Arc<Context>, partition: u8) {
    loop {
        sleep(POLL_INTERVAL).await;
        let due = context.journal.view(|checks| checks.partitions[usize::from(partition)].due_for_reread());
        let mut consumer = consumer(&context, partition, due.start);
        let offsets = context.offsets(partition);
        while consumer.position().is_some_and(|next| offsets.in_history(next.0) < due.end) {
            read_batch(&context, &mut consumer, |offset, records| StreamEvent::Reread { offset, records })
                .await;
        }
    }
}

fn consumer(context: &Context, partition: u8, from: u64) -> Consumer {
    let options = ConsumerOptions { credit_bytes: 256 * 1024, ..ConsumerOptions::default() };
    // The end of an empty partition is 0, whatever its first offset will be.
    let from = if from == 0 { 0 } else { context.offsets(partition).in_hub(from) };
    context.start.stream.consumer(PartitionId(partition.into()), ReadFrom::Offset(Offset(from)), options)
}

async fn read_batch(
    context: &Context,
    consumer: &mut Consumer,
    event: fn(u64, Vec<Option<u64>>) -> StreamEvent,
) {
    let partition = consumer.partition().index() as u8;
    let record = |event| context.record_stream(partition, event);
    match consumer.next_batch().await {
        Ok(batch) => {
            for (offset, records) in sequences(&batch) {
                record(event(offset, records)).await;
            }
        }
        Err(error) => {
            if let ConsumeError::OffsetGone { start, .. } = error {
                record(StreamEvent::Gone { start: start.0 }).await;
            }
            context.back_off(Workload::Stream, error).await;
        }
    }
}
