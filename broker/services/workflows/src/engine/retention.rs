//! Deletes a partition's ended runs when they are too old, or exceed the partition's share of the history's size.
//!
//! Age is measured by the partition's history clock, so a wrong wall clock deletes nothing. Above the size limit, the
//! largest workflows lose their oldest runs, successes first. A run with an idempotency key is kept for an hour.
//!
//! Outdated limits may be lower than those of the hub, so the control group confirms them before each deletion.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fleetline_runs::{AskEnded, WorkflowRow};
use fleetline_runtime::settings::WatchSetting;
use fleetline_settings::definitions::workflows::WORKFLOWS;
use tokio::time::{Instant, sleep, sleep_until};

use super::commits::{Background, Submission};
use super::partition::{Partition, TriggerUpdate, changed, received};
use super::stored::{CLOCK_ROW, Detail};

/// How long a run with an idempotency key is kept at least.
const KEY_LIFETIME_S: u64 = 3600;
/// The shortest time between two checks of the size.
const SIZE_INTERVAL: Duration = Duration::from_secs(1);
const AGE_INTERVAL: Duration = Duration::from_secs(600);
/// The pause after the limits couldn't be confirmed.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// How often the history clock is stored. A failover sets the clock back by up to this time.
const CLOCK_SAVE_INTERVAL_S: u64 = 1800;
/// Small commits keep the deletion from delaying other entries.
const PAGE: u32 = 128;

/// For each workflow's successes and its other runs, the last end number that was deleted or skipped.
type Positions = BTreeMap<String, [u64; 2]>;

pub(super) async fn run(partition: Arc<Partition>) {
    let mut setting = WORKFLOWS.watch(partition.resources.cluster.clone());
    let mut ended = partition.ended.subscribe();
    let mut positions = Positions::new();
    let mut age_check = Instant::now();
    let mut saved_s = partition.history_clock_s();
    let mut saving = Background::default();
    loop {
        ended.mark_unchanged();
        let version = setting_version(&partition);
        let limits = setting.current();
        let (_, mut rows) = partition.until_read(|| partition.runs.summary("")).await;
        rows.retain(|row| row.ended > 0);
        let checks_age = Instant::now() >= age_check;
        if checks_age {
            age_check = Instant::now() + AGE_INTERVAL;
            positions.clear();
        }
        let share = limits.history_bytes / partition.resources.handle.partitions().len().max(1) as u64;
        let cap = workflow_cap(rows.iter().map(|row| row.history_bytes).collect(), share);
        for row in rows.iter().filter(|row| checks_age || row.history_bytes > cap) {
            let position = positions.entry(row.workflow.clone()).or_default();
            let lifetime_s = limits.history_days.saturating_mul(86_400);
            if !trim(&partition, row, position, cap, lifetime_s, version).await {
                positions.clear();
                age_check = Instant::now() + RETRY_INTERVAL;
                break;
            }
        }
        if !rows.is_empty() && partition.history_clock_s() >= saved_s + CLOCK_SAVE_INTERVAL_S {
            saved_s = partition.history_clock_s();
            saving.submit_if_idle(|| {
                partition.submit_with(Submission::default(), CLOCK_ROW, TriggerUpdate::Clock)
            });
        }
        tokio::select! {
            biased;
            _ = setting.changed() => age_check = Instant::now(),
            () = changed(&mut ended) => sleep(SIZE_INTERVAL).await,
            () = sleep_until(age_check), if !rows.is_empty() => {}
        }
    }
}

/// The largest size to which all workflows can be cut so that together they fit into `total`.
fn workflow_cap(mut sizes: Vec<u64>, mut total: u64) -> u64 {
    sizes.sort_unstable();
    for (index, size) in sizes.iter().enumerate() {
        let even_share = total / (sizes.len() - index) as u64;
        if *size > even_share {
            return even_share;
        }
        total -= size;
    }
    u64::MAX
}

fn setting_version(partition: &Partition) -> u64 {
    partition.resources.cluster.setting(WORKFLOWS.name).version
}

/// Returns `false` if it has stopped, because the setting's `version` couldn't be confirmed. `positions` are then invalid.
async fn trim(
    partition: &Partition,
    row: &WorkflowRow,
    positions: &mut [u64; 2],
    cap: u64,
    lifetime_s: u64,
    version: u64,
) -> bool {
    let mut excess = row.history_bytes.saturating_sub(cap);
    for (succeeded, after) in [true, false].into_iter().zip(positions) {
        let mut has_more = true;
        while has_more {
            let ask = AskEnded { workflow: row.workflow.clone(), succeeded, after: *after, limit: PAGE };
            let heads = partition.until_read(|| partition.runs.ended(ask.clone())).await;
            has_more = heads.len() == PAGE as usize;
            let mut drops = Vec::new();
            for head in heads {
                let detail = Detail::of(&head);
                let age_s = partition.history_clock_s().saturating_sub(detail.ended_s);
                if excess == 0 && age_s <= lifetime_s {
                    has_more = false;
                    break;
                }
                *after = head.end_number;
                if !detail.keeps_key || age_s > KEY_LIFETIME_S {
                    excess = excess.saturating_sub(head.stored_bytes());
                    drops.push(head.id);
                }
            }
            if !drops.is_empty() {
                let refreshed = partition.resources.cluster.latest_settings().await;
                if refreshed.is_err() || setting_version(partition) != version {
                    return false;
                }
                metrics::counter!("fleetline_workflow_history_deleted_total").increment(drops.len() as u64);
                received(partition.submit(Submission { drops, ..Submission::default() })).await;
            }
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_largest_workflows_are_cut() {
        assert_eq!(workflow_cap(vec![10, 90], 100), u64::MAX);
        assert_eq!(workflow_cap(vec![500, 10], 100), 90);
        assert_eq!(workflow_cap(vec![500, 10, 60], 100), 45);
    }
}
