//! Latency at a rate that is the same for all systems of a case, and the check that a system sustained that rate.
//!
//! `load::measure` runs this phase last, on the same servers. Each case has a fixed rate. A rate derived from the slowest
//! system would need a second start of every system, and would differ between runs.

use std::time::Duration;

use tokio::time::Instant;

use super::Phases;
use crate::Outcome;

/// The longest time for which the phase sends.
const DURATION_MAX: Duration = Duration::from_secs(3);
/// A system has fallen behind if its last answer comes later than this multiple of the sending time.
const OVERRUN_MAX: f64 = 1.1;

/// The result of a system at the common rate.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CommonRate {
    /// The offered records, messages or deliveries per second.
    pub per_s: u32,
    /// The median latency. It is zero if nothing was sent or acknowledged.
    pub p50_ms: f64,
    /// The 99th percentile of the latency.
    pub p99_ms: f64,
    /// Whether the system acknowledged everything without falling behind.
    pub sustained: bool,
}

/// Sends `per_s` individual records a second. Sends nothing if that is above the system's measured maximum.
pub(super) async fn measure(
    phases: &mut impl Phases,
    per_s: u32,
    maximum_per_s: f64,
    duration: Duration,
) -> Outcome<CommonRate> {
    if f64::from(per_s) > maximum_per_s {
        eprintln!("  the common rate of {per_s}/s is above the maximum of {maximum_per_s:.0}/s");
        return Ok(CommonRate { per_s, ..CommonRate::default() });
    }
    let duration = duration.min(DURATION_MAX);
    phases.stop_batching();
    let begun = Instant::now();
    let tally = phases.open(f64::from(per_s), duration).await?;
    let took = begun.elapsed();
    let (errors, first_error) = tally.errors();
    let kept_up = took <= duration.mul_f64(OVERRUN_MAX);
    if let Some(error) = first_error {
        eprintln!("  {errors} messages failed at the common rate, the first: {error}");
    } else if !kept_up {
        eprintln!("  {duration:?} of load at the common rate took {took:.2?}");
    }
    let sustained = errors == 0 && kept_up;
    Ok(CommonRate { per_s, p50_ms: tally.millis(0.5), p99_ms: tally.millis(0.99), sustained })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::Mutex;

    use super::*;
    use crate::load::{Target, Units};

    /// A server in virtual time that stores one record after another, each in 10 ms.
    #[derive(Clone)]
    struct Serial {
        stored: Arc<Mutex<u32>>,
        batch: u32,
        refuses: Option<u64>,
    }

    impl Target for Serial {
        async fn send(&self, number: u64) -> Outcome<()> {
            if self.refuses == Some(number) {
                return Err("refused".into());
            }
            let mut stored = self.stored.lock().await;
            tokio::time::sleep(Duration::from_millis(10) * self.batch).await;
            *stored += self.batch;
            Ok(())
        }

        fn stop_batching(&mut self) {
            self.batch = 1;
        }
    }

    /// Returns the result and the number of stored records.
    async fn offer(per_s: u32, maximum_per_s: f64, refuses: Option<u64>) -> (CommonRate, u32) {
        let mut units =
            Units { target: Serial { stored: Arc::default(), batch: 500, refuses }, in_flight: 1 };
        let result = measure(&mut units, per_s, maximum_per_s, Duration::from_secs(60)).await.unwrap();
        let stored = *units.target.stored.lock().await;
        (result, stored)
    }

    #[tokio::test(start_paused = true)]
    async fn individual_records_are_sent_for_three_seconds() {
        let (result, stored) = offer(32, 100.0, None).await;
        assert_eq!((result.sustained, stored), (true, 96));
        assert!(result.p50_ms >= 10.0 && result.p99_ms < 14.0, "{result:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_backlog_or_an_error_means_not_sustained() {
        let (behind, stored) = offer(128, 1000.0, None).await;
        assert_eq!((behind.sustained, stored), (false, 384));
        let (refused, stored) = offer(32, 100.0, Some(7)).await;
        assert_eq!((refused.sustained, stored), (false, 95));
    }

    #[tokio::test(start_paused = true)]
    async fn a_rate_above_the_maximum_is_not_sent() {
        let (result, stored) = offer(32, 31.0, None).await;
        assert_eq!((result.per_s, result.sustained, stored), (32, false, 0));
    }
}
