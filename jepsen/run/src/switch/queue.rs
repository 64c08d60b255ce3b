//! The fate of each frame on a bad link: whether it comes, when, how often, and how it looks then.
//!
//! Frames wait in a heap by the time at which they are due. Time and randomness come in, nothing here waits:
//! the same frames at the same times with the same seed have the same fate.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use super::Conditions;
use crate::random::Random;

/// Frames that wait at most; more are lost. With full ones it's 70 MB.
const WAITING_MAX: usize = 50_000;
/// For so long a frame may wait until those before it are sent; else it is lost.
const QUEUE_MAX: Duration = Duration::from_millis(500);
/// How long frames that keep their order have the same delay.
const DELAY_CHANGE_INTERVAL: Duration = Duration::from_millis(100);
/// Where content begins in the longest usual headers: Ethernet, IP, TCP with time stamps.
const CONTENT: usize = 14 + 20 + 32;
/// Ports of nodes that speak without TLS: for operators, and for devices.
pub const PLAIN_PORTS: [u16; 2] = [4480, 1883];

/// Frames in transit through a link.
pub struct Queue {
    random: Random,
    ways: [Way; 2],
    waiting: BinaryHeap<Reverse<Waiting>>,
    taken: u64,
}

/// One direction.
#[derive(Default)]
struct Way {
    /// When all that was sent so far has left.
    free: Duration,
    /// The delay of in-order frames in µs, and until when it applies.
    delay: (u64, Duration),
    /// When the last frame in order is due.
    last: Duration,
    /// Frames still to be lost.
    burst: u64,
}

/// Ordered by time, then as taken.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Waiting {
    due: Duration,
    number: u64,
    way: usize,
    frame: Vec<u8>,
}

impl Queue {
    /// An empty one.
    pub fn new(random: Random) -> Queue {
        Queue { random, ways: Default::default(), waiting: BinaryHeap::new(), taken: 0 }
    }

    /// Decides about a frame that goes in direction `way`, 0 or 1. Times count from any moment.
    pub fn take(&mut self, now: Duration, way: usize, frame: &[u8], link: &Conditions) {
        let too_long = link.bytes_max.is_some_and(|most| frame.len() > most);
        if too_long || self.waiting.len() >= WAITING_MAX || self.lost(way, link) {
            return;
        }
        let Some(sent) = self.ways[way].send(now, frame.len(), link.rate) else { return };
        let copies = if self.chance(link.twice_permille) { 2 } else { 1 };
        for _ in 0..copies {
            let due = self.due_at(sent, way, link);
            let mut frame = frame.to_vec();
            if self.chance(link.garble_permille) {
                garble(&mut frame, &mut self.random);
            }
            self.taken += 1;
            self.waiting.push(Reverse(Waiting { due, number: self.taken, way, frame }));
        }
    }

    /// When the next frame is due.
    pub fn due(&self) -> Option<Duration> {
        self.waiting.peek().map(|Reverse(first)| first.due)
    }

    /// The next frame that is due, and its direction.
    pub fn next(&mut self, now: Duration) -> Option<(usize, Vec<u8>)> {
        self.due().filter(|due| *due <= now)?;
        self.waiting.pop().map(|Reverse(first)| (first.way, first.frame))
    }

    fn chance(&mut self, permille: u64) -> bool {
        permille > 0 && self.random.below(1000) < permille
    }

    fn lost(&mut self, way: usize, link: &Conditions) -> bool {
        if self.ways[way].burst == 0 && self.chance(link.lose_permille) {
            self.ways[way].burst = self.random.within(link.burst.clone()).max(1);
        }
        let lost = self.ways[way].burst > 0;
        self.ways[way].burst -= u64::from(lost);
        lost
    }

    fn due_at(&mut self, sent: Duration, way: usize, link: &Conditions) -> Duration {
        if self.chance(link.reorder_permille) {
            return sent + Duration::from_micros(self.random.within(link.delay_us.clone()));
        }
        let way = &mut self.ways[way];
        let (delay_us, until) = way.delay;
        if sent >= until || !link.delay_us.contains(&delay_us) {
            way.delay = (self.random.within(link.delay_us.clone()), sent + DELAY_CHANGE_INTERVAL);
        }
        way.last = way.last.max(sent + Duration::from_micros(way.delay.0));
        way.last
    }
}

impl Way {
    /// When a frame has left; `None` when it would wait too long before.
    fn send(&mut self, now: Duration, bytes: usize, rate: Option<u64>) -> Option<Duration> {
        let Some(rate) = rate else { return Some(now) };
        let begins = self.free.max(now);
        if begins - now > QUEUE_MAX {
            return None;
        }
        self.free = begins + Duration::from_nanos(bytes as u64 * 8 * 1_000_000_000 / rate.max(1));
        Some(self.free)
    }
}

/// Half of the time one bit is flipped: checksums of IP, TCP and UDP notice that. Else two words of the content
/// change places, which they don't: TLS and QUIC must. Only IP: a damaged answer of ARP would outlast the fault.
fn garble(frame: &mut [u8], random: &mut Random) {
    if frame.len() <= 34 || frame[12..14] != [8, 0] {
        return;
    }
    let words = (frame.len().saturating_sub(CONTENT) / 2) as u64;
    let is_plain = |port: &[u8]| PLAIN_PORTS.iter().any(|plain| port == plain.to_be_bytes());
    let plain = frame[34..].chunks(2).take(2).any(is_plain);
    if random.below(2) == 0 && words > 1 && !plain {
        let [one, other] = [(); 2].map(|()| CONTENT + 2 * random.below(words) as usize);
        frame.swap(one, other);
        frame.swap(one + 1, other + 1);
    } else {
        let at = 14 + random.below(frame.len() as u64 - 14) as usize;
        frame[at] ^= 1 << random.below(8);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Sends `count` frames of 1000 bytes, one each ms; gives number and time in ms of each that comes.
    fn sent(count: u32, seed: u64, link: &Conditions) -> Vec<(u32, u128)> {
        let mut queue = Queue::new(Random::new(seed));
        for number in 0..count {
            let mut frame = vec![0; 1000];
            frame[..4].copy_from_slice(&number.to_be_bytes());
            queue.take(number * MS, 0, &frame, link);
        }
        std::iter::from_fn(|| {
            let due = queue.due()?;
            let before = due.checked_sub(Duration::from_nanos(1));
            assert!(before.is_none_or(|before| queue.next(before).is_none()), "it comes before its time");
            let (_, frame) = queue.next(due)?;
            Some((u32::from_be_bytes(frame[..4].try_into().unwrap()), due.as_millis()))
        })
        .collect()
    }

    fn numbers(came: &[(u32, u128)]) -> Vec<u32> {
        came.iter().map(|(number, _)| *number).collect()
    }

    /// Without anything wrong frames come at once; delayed ones come late, and in order.
    #[test]
    fn delayed_frames_keep_their_order() {
        let at_once: Vec<(u32, u128)> = (0..50).map(|number| (number, u128::from(number))).collect();
        assert_eq!(sent(50, 1, &Conditions::default()), at_once);
        let came = sent(500, 1, &Conditions { delay_us: 20_000..60_000, ..Default::default() });
        assert_eq!(numbers(&came), (0..500).collect::<Vec<_>>());
        let delays: Vec<u128> = came.iter().map(|(number, at)| at - u128::from(*number)).collect();
        // A frame also waits for the one before it, when the delay gets shorter.
        assert!(delays.iter().all(|delay| (20..=60).contains(delay)), "{delays:?}");
        assert!(delays.iter().max() > delays.iter().min(), "{delays:?}");
    }

    /// A seed repeats the fate of every frame; another one has another.
    #[test]
    fn a_seed_repeats_every_fate() {
        let link = Conditions {
            delay_us: 0..9_000,
            reorder_permille: 500,
            twice_permille: 100,
            lose_permille: 50,
            burst: 1..4,
            ..Default::default()
        };
        let came = sent(1000, 7, &link);
        assert_eq!(came, sent(1000, 7, &link));
        assert_ne!(came, sent(1000, 8, &link));
        let mut sorted = numbers(&came);
        assert!(!sorted.is_sorted(), "nothing was reordered");
        sorted.sort_unstable();
        let twice = sorted.windows(2).filter(|pair| pair[0] == pair[1]).count();
        sorted.dedup();
        let lost = 1000 - sorted.len();
        assert!((50..150).contains(&twice) && (50..200).contains(&lost), "{twice} twice, {lost} lost");
    }

    /// 1000 bytes a ms are 8 Mbit/s. Through half of that every frame takes 2 ms, until too many wait.
    #[test]
    fn a_slow_link_loses_what_waits_too_long() {
        let came = sent(2000, 1, &Conditions { rate: Some(4_000_000), ..Default::default() });
        assert!(came.windows(2).all(|pair| pair[1].1 - pair[0].1 == 2), "{came:?}");
        // Frame 500 waits 500 ms, the next one would wait longer.
        let first_lost = came.iter().zip(0..).find(|((number, _), place)| number != place);
        assert_eq!(first_lost.map(|(_, place)| place), Some(501));
        assert!((1200..1300).contains(&came.len()), "{}", came.len());
    }

    /// Losses come in bursts, and frames above the limit never pass.
    #[test]
    fn frames_are_lost_in_bursts_or_for_their_length() {
        let came = sent(1000, 3, &Conditions { lose_permille: 10, burst: 20..21, ..Default::default() });
        let gaps: Vec<u32> = numbers(&came).windows(2).map(|pair| pair[1] - pair[0] - 1).collect();
        assert!(gaps.iter().all(|gap| gap % 20 == 0) && gaps.contains(&20), "{gaps:?}");
        assert!(sent(9, 3, &Conditions { bytes_max: Some(999), ..Default::default() }).is_empty());
        assert_eq!(sent(9, 3, &Conditions { bytes_max: Some(1000), ..Default::default() }).len(), 9);
    }

    /// The sum that IP, TCP and UDP use.
    fn checksum(bytes: &[u8]) -> u32 {
        bytes.chunks(2).map(|word| u32::from(word[0]) << 8 | u32::from(word[1])).sum::<u32>() % 0xffff
    }

    /// Half of the damage is seen by checksums. The other half isn't, and doesn't meet the port without TLS.
    #[test]
    fn damage_is_of_both_kinds() {
        let mut random = Random::new(5);
        let mut unseen = |port: u16| {
            let mut frame: Vec<u8> = (0..200).collect();
            frame[12..14].copy_from_slice(&[8, 0]);
            frame[36..38].copy_from_slice(&port.to_be_bytes());
            let damages = (0..1000).map(|_| {
                let mut damaged = frame.clone();
                garble(&mut damaged, &mut random);
                assert_eq!(damaged[..14], frame[..14]);
                damaged != frame && checksum(&damaged) == checksum(&frame)
            });
            damages.filter(|unseen| *unseen).count()
        };
        assert!((400..600).contains(&unseen(4433)));
        assert_eq!(PLAIN_PORTS.map(unseen), [0, 0]);
        let mut question = [8, 6].repeat(30);
        garble(&mut question, &mut random);
        assert_eq!(question, [8, 6].repeat(30), "ARP");
    }
}
