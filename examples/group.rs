//! A member of a consumer group: shares the partitions with other runs of this example and goes on
//! where the group left off. After SIGTERM, it leaves the group, so the other members continue at once.
//!
//! `cargo run -p fleetline-client --example group -- <context folder> <group> [count]`

use fleetline_client::{Client, ClientOptions, GroupEvent, GroupMember, MemberOptions};
use tokio::signal::unix::{SignalKind, signal};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let usage = "usage: group <context folder> <group> [count]";
    let context = args.next().ok_or(usage)?;
    let group = args.next().ok_or(usage)?;
    let mut left: usize = args.next().map_or(Ok(usize::MAX), |count| count.parse())?;

    let client = Client::connect(ClientOptions::from_context(context)?).await?;
    let mut member = GroupMember::join(&client, &group, MemberOptions::default()).await?;
    let mut terminate = signal(SignalKind::terminate())?;
    while left > 0 {
        let event = tokio::select! {
            _ = terminate.recv() => break,
            event = member.next() => event?,
        };
        match event {
            GroupEvent::Assigned { partition, next } => println!("{partition} is mine, from {next:?}"),
            GroupEvent::Batch(batch) => {
                for record in batch.records() {
                    let record = record?;
                    println!(
                        "{} {} {}",
                        batch.partition(),
                        record.offset,
                        String::from_utf8_lossy(&record.body)
                    );
                }
                // After the work, so that a crash repeats records instead of losing them.
                if let Err(error) = member.mark(batch.partition(), batch.next_offset()) {
                    eprintln!("these records will be repeated: {error}");
                }
                left = left.saturating_sub(batch.len());
            }
            GroupEvent::Gap { partition, asked, start } => {
                println!("{partition}: records {asked} to {start} are gone");
                drop(member.mark(partition, start));
            }
            // Nothing is left to finish here; the next call gives the partition back.
            GroupEvent::Revoking(partition) => println!("{partition} goes to another member"),
            GroupEvent::Lost(partition) => println!("{partition} was lost"),
        }
    }
    member.leave().await?;
    Ok(())
}
