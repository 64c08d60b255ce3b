//! `fleetline-bench read-backlog`: a process that reads a backlog with default options. `readers` describes its input and output.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fleetline_client::model::ReadFrom;
use fleetline_client::{
    Client, ClientOptions, ConsumerOptions, GroupEvent, GroupMember, MemberOptions, PartitionId,
    ReceivedBatch,
};
use tokio::task::{JoinSet, spawn_blocking};

use crate::Outcome;

/// Reads until its input ends. `arguments` are the context directory and, for a member, the name of its group.
///
/// # Errors
/// When reading fails.
pub async fn serve(arguments: &[String]) -> Outcome<()> {
    let context = arguments.first().ok_or("read-backlog needs a context directory")?;
    let client = Client::connect(ClientOptions::from_context(context)?).await?;
    println!("ready");
    spawn_blocking(|| std::io::stdin().read_line(&mut String::new())).await??;
    let count = Arc::new(AtomicU64::new(0));
    let mut reading = JoinSet::new();
    if let Some(group) = arguments.get(1) {
        let count = count.clone();
        reading.spawn(read_as_member(client, group.clone(), move |batch| process(batch, &count)));
    } else {
        for partition in client.partitions() {
            reading.spawn(read_partition(client.clone(), partition, count.clone()));
        }
    }
    // A thread of the runtime that waits for input would keep a failed reader from exiting.
    let (ended, input_end) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || ended.send(std::io::stdin().lines().count()));
    tokio::select! {
        Some(failed) = reading.join_next() => failed?,
        _ = input_end => {
            println!("read {}", count.load(Ordering::SeqCst));
            Ok(())
        }
    }
}

/// The loop of `docs/data/rust-client.md`, except that it passes each batch to `process` instead of printing it.
pub async fn read_as_member(
    client: Client,
    group: String,
    process: impl Fn(&ReceivedBatch) -> Outcome<()>,
) -> Outcome<()> {
    let mut member = GroupMember::join(&client, &group, MemberOptions::default()).await?;
    loop {
        match member.next().await? {
            GroupEvent::Batch(batch) => {
                process(&batch)?;
                let _ = member.mark(batch.partition(), batch.next_offset());
            }
            GroupEvent::Gap { partition, asked, start } => {
                eprintln!("{partition}: records {asked} to {start} are gone");
                let _ = member.mark(partition, start);
            }
            _ => {}
        }
    }
}

async fn read_partition(client: Client, partition: PartitionId, count: Arc<AtomicU64>) -> Outcome<()> {
    let mut consumer = client.consumer(partition, ReadFrom::Earliest, ConsumerOptions::default());
    loop {
        process(&consumer.next_batch().await?, &count)?;
    }
}

/// Decodes and counts the records, and reports the end of the partition.
fn process(batch: &ReceivedBatch, count: &AtomicU64) -> Outcome<()> {
    for record in batch.records() {
        std::hint::black_box(record?.body);
    }
    count.fetch_add(batch.len() as u64, Ordering::SeqCst);
    if batch.next_offset() >= batch.high_watermark() {
        println!("end {}", batch.partition().index());
    }
    Ok(())
}
