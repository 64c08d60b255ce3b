//! Limits the device logins that a node works on, and those that wait.
//!
//! Each partition has its own limits, so a partition without a leader doesn't keep the devices of other partitions out. A
//! refused login has changed nothing, and its front end tells the device to try again.

use std::time::Duration;

use fleetline_hub::memory_pool::Pace;
use fleetline_hub::stream::HubError;
use fleetline_runtime::health::{Outages, logins_deferred};
use fleetline_types::PartitionId;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};

/// The logins in progress for each partition.
const RUNNING_MAX: usize = 128;
/// The waiting logins of a node. The partitions get equal shares.
const WAITING_MAX: usize = 32_768;
/// How long a login may wait.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// The same when clients give up. If the node waited longer than its clients, each turn would go
/// to a client that is about to disconnect, and no login would finish.
const SHORT_WAIT_MAX: Duration = Duration::from_secs(2);
/// How long the short wait applies after a client has given up.
const SHORT_WAIT_PERIOD: Duration = Duration::from_secs(60);
/// The time between two pages of background scans: normally, and during a burst of logins.
const SCAN_INTERVALS: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(500));
/// When a refused device should try again.
const RETRY_AFTER_MS: u64 = 1000;

/// The deferred logins of this process, for the health report.
pub(crate) static DEFERRED_LOGINS: Outages = logins_deferred();

/// The limits of one node.
pub(super) struct LoginLimit {
    partitions: Vec<Permits>,
    under_pressure: Pace,
    scans: Pace,
}

struct Permits {
    running: Semaphore,
    /// For logins that run or wait.
    accepted: Semaphore,
    short_wait_until: parking_lot::Mutex<Instant>,
}

/// Notices when a client gives up after a long wait.
struct Waiting<'a> {
    permits: &'a Permits,
    since: Option<Instant>,
}

impl Waiting<'_> {
    fn finish(mut self) {
        self.since.take();
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if self.since.is_some_and(|since| since.elapsed() > SHORT_WAIT_MAX) {
            *self.permits.short_wait_until.lock() = Instant::now() + SHORT_WAIT_PERIOD;
        }
    }
}

/// Counts a login until it is dropped.
pub(super) type Admitted<'a> = [SemaphorePermit<'a>; 2];

impl LoginLimit {
    pub(super) fn new(partitions: u32) -> LoginLimit {
        let permits = |_| Permits {
            running: Semaphore::new(RUNNING_MAX),
            accepted: Semaphore::new(RUNNING_MAX + WAITING_MAX / partitions as usize),
            short_wait_until: parking_lot::Mutex::new(Instant::now()),
        };
        LoginLimit {
            partitions: (0..partitions).map(permits).collect(),
            under_pressure: Pace::default(),
            scans: Pace::default(),
        }
    }

    /// Waits for a login's turn, or answers `Busy`.
    pub(super) async fn admit(
        &self,
        partition: PartitionId,
        is_under_pressure: bool,
    ) -> Result<Admitted<'_>, HubError> {
        let permits = self.partitions.get(partition.0 as usize);
        let permits = permits.ok_or_else(|| HubError::NotFound(format!("partition {}", partition.0)))?;
        let accepted = permits.accepted.try_acquire().map_err(|_| refuse(partition, "overflow"))?;
        let now = Instant::now();
        let is_short = now < *permits.short_wait_until.lock();
        let deadline = now + if is_short { SHORT_WAIT_MAX } else { WAIT_MAX };
        if is_under_pressure && !self.under_pressure.admit_login().await {
            return Err(refuse(partition, "memory"));
        }
        let waiting = Waiting { permits, since: Some(now) };
        let turn = timeout_at(deadline, permits.running.acquire()).await;
        waiting.finish();
        match turn {
            Ok(Ok(running)) => Ok([accepted, running]),
            _ => Err(refuse(partition, "timeout")),
        }
    }

    /// Pauses a background scan between two pages. All scans share one rate, which is low during a burst of logins.
    pub(super) async fn pause_scan(&self) {
        self.scans.pass(if self.is_in_burst() { SCAN_INTERVALS.1 } else { SCAN_INTERVALS.0 }).await;
    }

    /// A burst reaches most partitions, unlike the logins that wait for one unavailable partition.
    fn is_in_burst(&self) -> bool {
        let running =
            || self.partitions.iter().map(|permits| RUNNING_MAX - permits.running.available_permits());
        running().sum::<usize>() >= RUNNING_MAX
            && 2 * running().filter(|count| *count > 0).count() > self.partitions.len()
    }
}

fn refuse(partition: PartitionId, reason: &'static str) -> HubError {
    report(partition, reason);
    HubError::Busy { reason: format!("too many logins ({reason})"), retry_after_ms: RETRY_AFTER_MS }
}

/// Counts and logs a login that must be repeated.
pub(super) fn report(partition: PartitionId, reason: &'static str) {
    metrics::counter!("fleetline_gateway_logins_deferred_total", "reason" => reason).increment(1);
    let cause = match reason {
        "memory" => "the node is close to its memory limit",
        "unavailable" => "their partition doesn't answer",
        _ => "too many devices are logging in",
    };
    DEFERRED_LOGINS.failed("devices", format_args!("{cause} (partition {partition})"));
}

#[cfg(test)]
mod tests {
    use std::env;
    use std::process::Command;

    use futures::future::join_all;

    use super::*;
    use crate::storage::data_key::tests::SPAWNING;

    /// Other tests report to `DEFERRED_LOGINS` too, each with its own clock. So this test needs a process of its own.
    #[tokio::test(start_paused = true)]
    async fn a_deferred_login_becomes_a_health_issue() {
        let alone = ["--exact", "devices::login_limit::tests::a_deferred_login_becomes_a_health_issue"];
        if !env::args().skip(1).take(2).eq(alone) {
            let _spawning = SPAWNING.write();
            let output = Command::new(env::current_exe().unwrap()).args(alone).output().unwrap();
            let text = String::from_utf8_lossy(&output.stdout);
            return assert!(text.contains("ok. 1 passed"), "{text}");
        }
        report(PartitionId(0), "memory");
        tokio::time::advance(Duration::from_secs(15)).await;
        let issues = DEFERRED_LOGINS.issues();
        assert_eq!(issues.iter().map(|issue| issue.id.as_str()).collect::<Vec<_>>(), ["logins-deferred"]);
    }

    /// Starts `count` logins at once, each of which takes this long. Returns how many were admitted.
    async fn burst(limit: &LoginLimit, count: usize, takes: Duration, is_under_pressure: bool) -> usize {
        let login = |_| async move {
            match limit.admit(PartitionId(0), is_under_pressure).await {
                Ok(_admitted) => {
                    tokio::time::sleep(takes).await;
                    1_usize
                }
                Err(error) => {
                    assert!(matches!(error, HubError::Busy { .. }), "{error}");
                    0
                }
            }
        };
        // Without this, tokio's budget would make the task poll all logins again and again.
        tokio::task::unconstrained(join_all((0..count).map(login))).await.into_iter().sum()
    }

    #[tokio::test(start_paused = true)]
    async fn an_ordinary_burst_waits_and_is_not_refused() {
        assert_eq!(burst(&LoginLimit::new(4), 5000, Duration::from_millis(200), false).await, 5000);
    }

    #[tokio::test(start_paused = true)]
    async fn the_queue_has_a_limit() {
        let admitted = burst(&LoginLimit::new(32), 2000, Duration::from_millis(1), false).await;
        assert_eq!(admitted, RUNNING_MAX + WAITING_MAX / 32);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_partition_refuses_only_its_own_devices() {
        let limit = LoginLimit::new(32);
        let other = async {
            tokio::time::sleep(WAIT_MAX / 2).await;
            limit.admit(PartitionId(1), false).await.is_ok()
        };
        let admitted = tokio::join!(burst(&limit, 2000, 2 * WAIT_MAX, false), other);
        assert_eq!(admitted, (RUNNING_MAX, true));
        assert_eq!(burst(&limit, 1000, Duration::ZERO, false).await, 1000);
    }

    #[tokio::test(start_paused = true)]
    async fn the_node_gives_up_first_after_clients_have_given_up() {
        let limit = LoginLimit::new(1);
        let client_timeout = Duration::from_secs(5);
        let attempt =
            || tokio::time::timeout(client_timeout, burst(&limit, 3000, Duration::from_secs(1), false));
        assert!(attempt().await.is_err());
        let admitted = attempt().await.expect("every client gets an answer in time");
        assert!(admitted >= 2 * RUNNING_MAX, "{admitted}");
    }

    #[tokio::test(start_paused = true)]
    async fn scans_yield_to_a_burst() {
        for (partitions, logins, is_slow) in [(1, 10, false), (1, 1000, true), (4, 1000, false)] {
            let limit = LoginLimit::new(partitions);
            let scan = async {
                let started = Instant::now();
                limit.pause_scan().await;
                limit.pause_scan().await;
                started.elapsed()
            };
            let (_, took) = tokio::join!(burst(&limit, logins, Duration::from_secs(1), false), scan);
            assert_eq!(took >= SCAN_INTERVALS.1, is_slow);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn memory_pressure_limits_the_rate() {
        let admitted = burst(&LoginLimit::new(1), 3000, Duration::ZERO, true).await;
        assert!((180..=201).contains(&admitted), "{admitted}");
    }

    #[tokio::test(start_paused = true)]
    async fn logins_that_gave_up_do_not_delay_later_logins() {
        let limit = LoginLimit::new(1);
        let after = |seconds| Instant::now() + Duration::from_secs(seconds);
        assert!(timeout_at(after(1), burst(&limit, 3000, Duration::ZERO, true)).await.is_err());
        assert_eq!(timeout_at(after(1), burst(&limit, 50, Duration::ZERO, true)).await.unwrap(), 50);
    }
}
