//! The impairments of a link, and those that each nemesis chooses.

use std::ops::Range;

use crate::nemesis::Nemesis;
use crate::random::Random;

/// Bytes of a frame before its packet.
const ETHERNET: usize = 14;

/// The impairments of a link, in both directions. By default nothing.
#[derive(Clone, Debug, Default)]
pub struct Conditions {
    /// Between these two, in µs, is the time that a frame takes.
    pub delay_us: Range<u64>,
    /// So many of 1000 frames have a delay of their own and don't keep the order.
    pub reorder_permille: u64,
    /// So many of 1000 frames come twice.
    pub twice_permille: u64,
    /// So many of 1000 frames come damaged.
    pub garble_permille: u64,
    /// With so many of 1000 frames a loss begins.
    pub lose_permille: u64,
    /// So many frames are lost then, one after the other.
    pub burst: Range<u64>,
    /// Bits that pass in a second.
    pub rate: Option<u64>,
    /// Bytes of the longest frame that passes; the sender isn't told.
    pub bytes_max: Option<usize>,
}

impl Conditions {
    /// Delays frames so that a round trip between two nodes with such links takes at least so many milliseconds.
    pub fn distance(&mut self, round_trip: u64) -> String {
        // A round trip passes the link of each node twice.
        self.delay_us = round_trip * 250..round_trip * 250 * 7 / 6;
        format!("round trip of {round_trip} to {} ms", round_trip * 7 / 6)
    }

    /// Adds what `nemesis` does to a link; gives how much of it. A seed draws the same.
    pub fn worsen(&mut self, nemesis: Nemesis, random: &mut Random) -> String {
        let mut pick = |choices: [u64; 3]| choices[random.below(3) as usize];
        match nemesis {
            Nemesis::Delay => {
                let least = pick([5, 30, 150]);
                self.delay_us = least * 1000..least * 2000;
                format!("{least} to {} ms each way", least * 2)
            }
            Nemesis::DelayAll => self.distance(pick([130, 300, 600])),
            Nemesis::Reorder => {
                let most = pick([2, 10, 50]);
                let twice = pick([10, 50, 200]);
                self.delay_us.end = self.delay_us.end.max(self.delay_us.start + most * 1000);
                (self.reorder_permille, self.twice_permille) = (pick([50, 300, 1000]), twice);
                let alone = self.reorder_permille as f64 / 10.0;
                format!("{alone} % up to {most} ms out of order, {} % twice", twice as f64 / 10.0)
            }
            Nemesis::Garble => {
                self.garble_permille = pick([2, 20, 100]);
                format!("{} % damaged", self.garble_permille as f64 / 10.0)
            }
            Nemesis::Loss => {
                self.lose_permille = pick([2, 5, 20]);
                self.burst = 5..pick([10, 50, 200]);
                format!(
                    "up to {} in a row, {} % of the time",
                    self.burst.end,
                    self.lose_permille as f64 / 10.0
                )
            }
            Nemesis::SlowLink => {
                let kbit = pick([64, 1000, 8000]);
                self.rate = Some(kbit * 1000);
                format!("{kbit} kbit/s each way")
            }
            Nemesis::Mtu => {
                let bytes = pick([600, 1280, 1400]);
                self.bytes_max = Some(ETHERNET + bytes as usize);
                format!("nothing above {bytes} bytes")
            }
            other => unreachable!("{} does nothing to a link", other.name()),
        }
    }
}
