//! The pause of a service that reads the end of the log on a timer.
//!
//! A long pause saves wake-ups. But the records of a busy node leave the log's cache meanwhile, and must then be read from
//! files and verified again. So the pause gets shorter as the log grows faster.

use std::time::Duration;

use tokio::time::Instant;

/// The bytes that a node's logs may gain during a pause. This is half the `log_cache` of a node with 256 MiB of memory.
const NODE_BYTES: u64 = 4 << 20;
/// Reading fewer bytes from a file costs less than an additional wake-up.
const READER_BYTES_MIN: u64 = 128 << 10;
const SHORTEST: Duration = Duration::from_millis(50);

/// Chooses each pause as the longest pause divided by a power of two, so that several readers can wake up together.
#[derive(Debug)]
pub struct ReadInterval {
    longest: Duration,
    bytes_max: u64,
    current: Duration,
    /// The bytes that were read since `chosen_at`.
    bytes: u64,
    chosen_at: Instant,
}

impl ReadInterval {
    /// For one of `readers` readers, which divide the node's logs between them.
    pub fn new(longest: Duration, readers: u32) -> ReadInterval {
        let bytes_max = (NODE_BYTES / u64::from(readers.max(1))).max(READER_BYTES_MIN);
        ReadInterval { longest, bytes_max, current: longest, bytes: 0, chosen_at: Instant::now() }
    }

    /// Counts the bytes of new records.
    pub fn note_read(&mut self, bytes: u64) {
        self.bytes = self.bytes.saturating_add(bytes);
    }

    /// The pause after a read has reached the end. It at most doubles, because a short stall doesn't end the load.
    pub fn next_pause(&mut self) -> Duration {
        let now = Instant::now();
        let elapsed = now - std::mem::replace(&mut self.chosen_at, now);
        let bytes = u128::from(std::mem::take(&mut self.bytes));
        self.current = (self.current * 2).min(self.longest);
        while self.current / 2 >= SHORTEST
            && bytes * self.current.as_micros()
                > u128::from(self.bytes_max) * elapsed.max(SHORTEST).as_micros()
        {
            self.current /= 2;
        }
        self.current
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pauses in milliseconds, while the log grows by these MiB per second.
    async fn pauses(readers: u32, rates: &[u64]) -> Vec<u128> {
        let mut pause = Duration::from_secs(2);
        let (mut interval, mut pauses) = (ReadInterval::new(pause, readers), Vec::new());
        for rate in rates {
            tokio::time::advance(pause).await;
            interval.note_read((rate << 20) * pause.as_millis() as u64 / 1000);
            pause = interval.next_pause();
            pauses.push(pause.as_millis());
        }
        pauses
    }

    #[tokio::test(start_paused = true)]
    async fn the_pause_shrinks_immediately_and_grows_gradually() {
        assert_eq!(pauses(1, &[0, 2, 25, 25, 10_000]).await, [2000, 2000, 125, 125, 62]);
        assert_eq!(pauses(1, &[25, 0, 0, 0, 0, 0]).await, [125, 250, 500, 1000, 2000, 2000]);
    }

    #[tokio::test(start_paused = true)]
    async fn readers_share_the_cache() {
        assert_eq!(pauses(8, &[0, 2]).await, [2000, 250]);
        assert_eq!(pauses(4096, &[1]).await, [125]);
    }
}
