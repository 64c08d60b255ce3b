//! `fleetline stream groups`: consumer groups and their lag.

use fleetline_client::Client;
use fleetline_saved::escape;

use crate::CliError;

/// Lists all consumer groups, or describes one.
pub(crate) async fn groups(client: &Client, group: Option<String>) -> Result<(), CliError> {
    let admin = client.admin();
    let Some(group) = group else {
        let names = admin.groups().await?;
        if names.is_empty() {
            eprintln!(
                "no consumer group has read yet; `fleetline stream consume --group NAME` creates a group"
            );
        }
        names.iter().for_each(|name| say!("{}", escape::line(name)));
        return Ok(());
    };
    let description = admin.group(&group).await?;
    say!("consumer group {group}, generation {}", description.generation);
    for (member, name, partitions) in &description.members {
        let owned: Vec<String> = partitions.iter().map(|partition| partition.index().to_string()).collect();
        say!("  member {} ({}): partitions {}", member.0, escape::line(name), owned.join(","));
    }
    say!("{:>9} {:>7} {:>12} {:>12} {:>10}", "partition", "epoch", "checkpoint", "end", "lag");
    for partition in client.partitions() {
        let kept = admin.checkpoint(partition, &group).await?;
        let next = kept.next.map_or("-".to_owned(), |next| next.0.to_string());
        let lag = kept.high_watermark.0 - kept.next.map_or(0, |next| next.0.min(kept.high_watermark.0));
        say!("{:>9} {:>7} {next:>12} {:>12} {lag:>10}", partition.index(), kept.epoch, kept.high_watermark.0);
    }
    Ok(())
}
