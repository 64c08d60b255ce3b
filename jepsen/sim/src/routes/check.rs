//! Checks what the endpoints of the routing workload have got.
//!
//! 1. Each message that matches is in the endpoint's stream exactly once, in its device's order, or is a dead letter.
//! 2. No other message is in that stream. A message that meets a change of its rule may follow either version.
//! 3. A recreated endpoint fills its new stream from the start, and a replay appends everything once more.

use std::collections::BTreeSet;

use fleetline_batch::RecordView;
use fleetline_checker::hash_bytes;
use serde_json::Value;

use super::messages::{CHANGING, DEVICES, ITEMS, RECREATED, device_of, is_refused, items_of, kind_of};
use crate::service_cluster::Cluster;

/// The number of a message, and the item of it. An unchanged message has the item 0.
type Output = (u64, u64);

fn records(cluster: &Cluster, stream: &str) -> Vec<RecordView> {
    let settings = cluster.hub.settings();
    let partitions = settings.streams().get(stream).into_iter().flat_map(|found| found.partition_ids());
    partitions.flat_map(|partition| cluster.hub.records_in(partition)).collect()
}

/// The outputs in a stream. All outputs of a device are in one partition, so they are in their stored order.
fn outputs(cluster: &Cluster, stream: &str) -> Vec<Output> {
    let output = |record: &RecordView| {
        let body: Value = serde_json::from_slice(&record.body).unwrap_or_default();
        (body["n"].as_u64().unwrap_or(u64::MAX), body["item"].as_u64().unwrap_or(0))
    };
    records(cluster, stream).iter().map(output).collect()
}

/// Returns whether each device has all its expected outputs. It is an error if a device has anything but the first of them.
fn compare(stream: &str, found: &[Output], expected: &[Output]) -> Result<bool, String> {
    for device in 0..DEVICES {
        let mut due = expected.iter().filter(|(number, _)| device_of(*number) == device);
        for output in found.iter().filter(|(number, _)| device_of(*number) == device) {
            let next = due.next();
            if next != Some(output) {
                return Err(format!(
                    "the stream {stream} has the message and item {output:?} where {next:?} is due"
                ));
            }
        }
    }
    Ok(found.len() == expected.len())
}

/// Waits until a stream has the expected outputs. `is_optional` names further outputs, which it may have once and in order.
async fn wait_for(
    cluster: &Cluster,
    stream: &str,
    expected: &[Output],
    is_optional: fn(u64) -> bool,
) -> Result<(), String> {
    let outcome = cluster.eventually(async || {
        let found = outputs(cluster, stream);
        let optional: BTreeSet<Output> =
            found.iter().copied().filter(|(number, _)| is_optional(*number)).collect();
        let mut expected = expected.to_vec();
        if !optional.is_empty() {
            expected.extend(optional);
            expected.sort_unstable();
        }
        match compare(stream, &found, &expected) {
            Ok(false) => {
                Err(format!("the stream {stream} has {} of {} outputs", found.len(), expected.len()))
            }
            // Waiting doesn't repair a violation.
            verdict => Ok(verdict.map(drop)),
        }
    });
    outcome.await?
}

/// Checks [`ITEMS`] and [`CHANGING`] after `sent` messages.
pub(super) async fn permanent_endpoints(cluster: &Cluster, sent: u64) -> Result<(), String> {
    let accepted = (0..sent).filter(|number| !is_refused(*number));
    let items: Vec<Output> =
        accepted.flat_map(|number| items_of(number).map(move |item| (number, item))).collect();
    wait_for(cluster, ITEMS, &items, |_| false).await?;
    let matching: Vec<Output> =
        (0..sent).filter(|number| kind_of(*number) == 0).map(|number| (number, 0)).collect();
    wait_for(cluster, CHANGING, &matching, |number| kind_of(number) == 1).await?;
    let refused: BTreeSet<u64> = (0..sent).filter(|number| is_refused(*number)).collect();
    cluster
        .eventually(async || match dead_letters(cluster).await? {
            found if found == refused => Ok(()),
            found => Err(format!("the dead letters are {found:?} instead of {refused:?}")),
        })
        .await
}

/// Checks that the stream of [`RECREATED`] has all `sent` messages this many times.
pub(super) async fn recreated_endpoint(cluster: &Cluster, sent: u64, times: usize) -> Result<(), String> {
    let once: Vec<Output> = (0..sent).map(|number| (number, 0)).collect();
    wait_for(cluster, RECREATED, &once.repeat(times), |_| false).await
}

/// The numbers of the dead letters of [`ITEMS`].
async fn dead_letters(cluster: &Cluster) -> Result<BTreeSet<u64>, String> {
    let (mut numbers, mut query) = (BTreeSet::new(), String::new());
    loop {
        let request = format!("GET /routing/endpoints/{ITEMS}/dead-letters{query}");
        let page = cluster.request_until(&request, &Value::Null, &[200]).await?;
        let letters = page["items"].as_array().into_iter().flatten();
        numbers.extend(letters.map(|letter| letter["message"]["body"]["n"].as_u64().unwrap_or(u64::MAX)));
        let Some(next) = page["next"].as_str() else { return Ok(numbers) };
        query = format!("?from={next}");
    }
}

/// The order in which partitions and rule changes interleave depends on all timing, so equal hashes show that a run has repeated.
pub(super) fn trace(cluster: &Cluster) -> u64 {
    hash_bytes(format!("{:?}", [ITEMS, CHANGING].map(|stream| outputs(cluster, stream))).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_prefix_of_each_device_passes() {
        let (first, second, other) = ((0, 0), (DEVICES, 0), (1, 0));
        let verdict = |found: &[Output]| compare("s", found, &[first, other, second]).ok();
        assert_eq!(verdict(&[other, first, second]), Some(true));
        assert_eq!(verdict(&[first]), Some(false));
        for wrong in [vec![first, first], vec![second], vec![second, first], vec![(2, 0)], vec![(0, 1)]] {
            assert_eq!(verdict(&wrong), None, "{wrong:?}");
        }
    }
}
