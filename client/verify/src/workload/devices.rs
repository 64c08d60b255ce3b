//! The MQTT devices whose telemetry goes to one partition of the device stream, and the reader of that partition.
//!
//! The reader starts at the partition's end, so a backlog costs nothing. It ignores all records but the devices' messages.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use fleetline_client::model::ReadFrom;
use fleetline_client::{ConsumeError, ConsumerOptions, Offset, PartitionId, ReceivedRecord};
use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::timeout;

use super::Context;
use crate::access::{REQUEST_TIMEOUT, no_answer, within};
use crate::event::{DeviceEvent, Event, Workload};
use crate::mqtt::{self, Connection};

/// The messages that a device has in flight together, so that they could overtake each other.
const BURST: u8 = 2;
/// After so many bursts, a device moves to the next address.
const BURSTS_PER_CONNECTION: u32 = 120;

pub async fn run(context: Arc<Context>, partition: PartitionId, from: Offset, devices: Vec<u8>) {
    let (end_sender, end) = watch::channel(None);
    let sending = async {
        let device = |index: &u8| Device { context: &context, index: *index, next_message: 0 }.run();
        join_all(devices.iter().map(device)).await;
        end_sender
            .send_replace(Some(context.end_of(Workload::Devices, &context.access.client, partition).await));
    };
    tokio::join!(sending, read(&context, partition, from, &devices, end));
}

pub async fn within_timeout<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(REQUEST_TIMEOUT, step).await.unwrap_or_else(|_| Err(io::Error::other(no_answer(REQUEST_TIMEOUT))))
}

struct Device<'a> {
    context: &'a Context,
    index: u8,
    next_message: u64,
}

impl Device<'_> {
    async fn run(mut self) {
        let (context, id) = (self.context, self.context.name.device(self.index));
        let access = &context.access;
        for connection in (0..).take_while(|_| !context.is_stopping()) {
            let turn = usize::from(self.index) + connection as usize;
            let address = &access.mqtt[turn % access.mqtt.len()];
            let Err(error) = self.use_connection(connection, address, &id).await else { continue };
            context.back_off(Workload::Devices, format!("{address}: {error}")).await;
            // MQTT doesn't tell a deleted device from a wrong key.
            if error.kind() == io::ErrorKind::PermissionDenied
                && let Err(error) =
                    within(REQUEST_TIMEOUT, access.nodes[turn % access.nodes.len()].twin(&id)).await
            {
                context.note_missing_device(&id, &error);
            }
        }
    }

    async fn use_connection(&mut self, number: u32, address: &str, id: &str) -> io::Result<()> {
        let (context, index) = (self.context, self.index);
        let record = |event| context.journal.record(Event::Device(index, event));
        let key = context.device_key.as_deref().unwrap_or_default();
        let mut connection =
            within_timeout(Connection::login(&context.access.rest, address, id, key)).await?;
        let mut ticks = context.device_ticks();
        for _ in (0..BURSTS_PER_CONNECTION).take_while(|_| !context.is_stopping()) {
            ticks.tick().await;
            if record(DeviceEvent::Publishing { connection: number, count: BURST }).is_none() {
                continue;
            }
            let messages = self.next_message..self.next_message + u64::from(BURST);
            self.next_message = messages.end;
            let mut acknowledged = 0;
            let result = within_timeout(publish(&mut connection, messages, &mut acknowledged)).await;
            record(DeviceEvent::Published { acknowledged });
            result?;
        }
        within_timeout(connection.disconnect()).await
    }
}

async fn publish(connection: &mut Connection, messages: Range<u64>, acknowledged: &mut u8) -> io::Result<()> {
    for message in messages.clone() {
        connection.publish(message).await?;
    }
    for message in messages {
        connection.acknowledged(message).await?;
        *acknowledged += 1;
    }
    Ok(())
}

async fn read(
    context: &Context,
    partition: PartitionId,
    from: Offset,
    devices: &[u8],
    mut end: watch::Receiver<Option<Offset>>,
) {
    let ids: Vec<(u8, String)> = devices.iter().map(|index| (*index, context.name.device(*index))).collect();
    let mut consumer =
        context.access.client.consumer(partition, ReadFrom::Offset(from), ConsumerOptions::default());
    // The offsets that were read since the last gap.
    let mut consecutive = from.0..from.0;
    while end.borrow_and_update().is_none_or(|end| consumer.position() < Some(end)) {
        let batch = tokio::select! {
            batch = consumer.next_batch() => batch,
            _ = end.changed() => continue,
        };
        match batch {
            // A malformed batch is that of another producer.
            Ok(batch) => {
                if batch.first_offset().0 > consecutive.end {
                    note_recovery(context, partition, devices, consecutive.clone()).await;
                    consecutive.start = batch.first_offset().0;
                }
                consecutive.end = batch.next_offset().0;
                for record in batch.records().map_while(Result::ok) {
                    if let Some((index, _)) = ids.iter().find(|(_, id)| record.device == id.as_bytes())
                        && let Some(message) = message_of(&record)
                    {
                        context.journal.record(Event::Device(
                            *index,
                            DeviceEvent::Read { message, offset: record.offset.0 },
                        ));
                    }
                }
            }
            Err(error @ ConsumeError::OffsetGone { .. }) => {
                let reason =
                    format!("the device stream has dropped records before the run could read them: {error}");
                context.journal.record(Event::Abandoned(reason));
                return;
            }
            Err(error) => context.back_off(Workload::Devices, error).await,
        }
    }
    // A recovery may have lost the last records, and nothing was stored after it.
    if end.borrow().is_some_and(|end| end.0 < consecutive.end) {
        note_recovery(context, partition, devices, consecutive).await;
    }
    for index in devices {
        context.journal.record(Event::Device(*index, DeviceEvent::End));
    }
}

/// Records a recovery that has given up some of the offsets that were `read`.
async fn note_recovery(context: &Context, partition: PartitionId, devices: &[u8], read: Range<u64>) {
    let offset = context.kept_until(Workload::Devices, &context.access.client, partition, read.clone()).await;
    for index in devices.iter().filter(|_| offset < read.end) {
        context.journal.record(Event::Device(*index, DeviceEvent::Recovered { offset }));
    }
}

/// The number of a message that the device has published. The hub's events, the outputs of functions and the copies of poison
/// records can have the device's ID too. A changed message is not recognized, and so counts as lost.
fn message_of(record: &ReceivedRecord) -> Option<u64> {
    let message = record.message_id()?.parse().ok()?;
    (record.source() == "Telemetry" && record.properties.is_empty() && record.body == mqtt::body(message))
        .then_some(message)
}
