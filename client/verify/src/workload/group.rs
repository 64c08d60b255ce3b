//! A member of the consumer group on the run's stream.
//!
//! Invariant: a record is in the history before it is marked as processed.

use std::sync::Arc;

use fleetline_client::{GroupError, GroupEvent, GroupMember, MemberOptions, PartitionId};

use super::{Context, sequences};
use crate::event::{Event, StreamEvent, Workload};
use crate::name::GROUP;

pub async fn run_member(context: Arc<Context>, number: u32) {
    loop {
        let error = match GroupMember::join(&context.start.stream, GROUP, MemberOptions::default()).await {
            Ok(member) => consume(&context, number, member).await,
            Err(error) => error,
        };
        context.back_off(Workload::Group, error).await;
    }
}

/// Returns only if the member has ended. After other errors, it keeps trying by itself.
async fn consume(context: &Context, member: u32, mut consumer: GroupMember) -> GroupError {
    let record = |partition: PartitionId, event| context.record_stream(partition.index() as u8, event);
    loop {
        match consumer.next().await {
            Ok(GroupEvent::Assigned { partition, next }) => {
                record(partition, StreamEvent::Assigned { member, next: next.map(|next| next.0) }).await;
            }
            Ok(GroupEvent::Revoking(partition) | GroupEvent::Lost(partition)) => {
                record(partition, StreamEvent::Unassigned { member }).await;
            }
            Ok(GroupEvent::Gap { partition, asked, start }) => {
                record(partition, StreamEvent::Gap { member, offsets: asked.0..start.0 }).await;
            }
            Ok(GroupEvent::Batch(batch)) => {
                for (offset, records) in sequences(&batch) {
                    record(batch.partition(), StreamEvent::Delivered { member, offset, records }).await;
                }
                // If the member has lost the partition, its next owner gets these records again.
                if let Err(error) = consumer.mark(batch.partition(), batch.next_offset()) {
                    context.journal.record(Event::error(Workload::Group, error));
                }
            }
            Err(GroupError::Left) => return GroupError::Left,
            Err(error) => context.back_off(Workload::Group, error).await,
        }
    }
}
