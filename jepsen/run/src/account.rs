//! Accounts for every record of a campaign, in memory that grows with batches and not with records.
//!
//! Each record says in its body which sender made it and the how-manieth of that sender it is; everything
//! else in the body follows from those two. So what was sent, acknowledged and read are *runs*: consecutive
//! records of one sender at consecutive offsets. Ten million records in batches of a thousand are ten
//! thousand runs of 24 bytes.
//!
//! ```text
//!   acknowledged   sender 3: records 1000..2000 at offsets 51000..52000
//!   read           sender 3: records  900..2100 at offsets 50900..52100     every acknowledged one is there
//! ```
//!
//! Checked: P1 an acknowledged record is at its offset; P2 nothing is read that wasn't sent or whose send failed
//! definitely, and bodies are bit-equal; P3 offsets have no hole; P4 a sender's records stand in the order of sending;
//! P5 each is stored once.
//!
//! Not here: real-time order and checkpoints, which `fleetline-checker` checks on a partition of its own.

use std::collections::BTreeMap;
use std::ops::Range;

use fleetline_checker::hash_bytes;

use crate::random::mix;

/// Bytes of a body that say whose it is.
pub const HEAD_BYTES: usize = 12;
/// Violations of which the text is kept.
const TEXTS_MAX: usize = 20;

/// Consecutive records of one sender at consecutive offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// The first record's number, from 0.
    pub first: u64,
    /// Its offset.
    pub offset: u64,
    /// How many.
    pub count: u64,
}

impl Run {
    fn end(&self) -> u64 {
        self.first + self.count
    }
}

/// The outcomes of the records of one sender.
#[derive(Debug, Default)]
struct Sent {
    partition: u32,
    /// How many it has handed to the client.
    count: u64,
    acknowledged: Vec<Run>,
    unknown: u64,
    failed: Vec<Range<u64>>,
}

/// The records that were sent.
#[derive(Debug, Default)]
pub struct Account {
    senders: Vec<Sent>,
}

impl Account {
    /// A new sender of records to `partition`. One that learnt of an unknown outcome goes on as a new one.
    pub fn sender(&mut self, partition: u32) -> u32 {
        self.senders.push(Sent { partition, ..Sent::default() });
        self.senders.len() as u32 - 1
    }

    /// The sender is about to send so many more. Gives the number of the first.
    pub fn sending(&mut self, sender: u32, count: u64) -> u64 {
        let sent = &mut self.senders[sender as usize];
        sent.count += count;
        sent.count - count
    }

    /// Records were acknowledged at these places.
    pub fn acknowledged(&mut self, sender: u32, run: Run) {
        extend(&mut self.senders[sender as usize].acknowledged, run);
    }

    /// Nobody knows what became of `count` records.
    pub fn unknown(&mut self, sender: u32, count: u64) {
        self.senders[sender as usize].unknown += count;
    }

    /// Records were definitely not stored.
    pub fn failed(&mut self, sender: u32, records: Range<u64>) {
        self.senders[sender as usize].failed.push(records);
    }

    /// (acknowledged, unknown, failed) records.
    pub fn totals(&self) -> (u64, u64, u64) {
        self.senders.iter().fold((0, 0, 0), |(ok, unknown, failed), sent| {
            let acknowledged: u64 = sent.acknowledged.iter().map(|run| run.count).sum();
            let refused: u64 = sent.failed.iter().map(|range| range.end - range.start).sum();
            (ok + acknowledged, unknown + sent.unknown, failed + refused)
        })
    }

    /// Compares with what was read of all partitions; those without a sender are somebody else's affair.
    pub fn verify(&self, read: &[Reading]) -> Findings {
        let mut findings = Findings::default();
        let mut stored: BTreeMap<u32, Vec<Run>> = BTreeMap::new();
        let has_sender = |partition| self.senders.iter().any(|sent| sent.partition == partition);
        for (partition, reading) in (0..).zip(read).filter(|(partition, _)| has_sender(*partition)) {
            findings.damaged_bodies += reading.damaged;
            findings.missing_offsets += reading.missing;
            if reading.missing > 0 {
                findings.say(format!("partition {partition}: {} offsets hold no record", reading.missing));
            }
            if reading.damaged > 0 {
                findings
                    .say(format!("partition {partition}: {} bodies aren't what was sent", reading.damaged));
            }
            for (sender, run) in &reading.runs {
                match self.senders.get(*sender as usize) {
                    Some(sent) if sent.partition == partition => {
                        stored.entry(*sender).or_default().push(*run);
                    }
                    _ => {
                        findings.phantom += run.count;
                        findings
                            .say(format!("partition {partition}, offset {}: of no sender there", run.offset));
                    }
                }
            }
        }
        for (number, sent) in (0..).zip(&self.senders) {
            let mut runs = stored.remove(&number).unwrap_or_default();
            findings.verify_sender(number, sent, &mut runs);
        }
        findings
    }
}

/// Adds a run, to the last one when it goes on there.
fn extend(runs: &mut Vec<Run>, run: Run) {
    match runs.last_mut() {
        Some(last) if last.end() == run.first && last.offset + last.count == run.offset => {
            last.count += run.count;
        }
        _ => runs.push(run),
    }
}

/// The number of records that violate each guarantee.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Findings {
    /// Acknowledged and not at their offset (P1).
    pub lost: u64,
    /// Read although nobody sent them, or their send had failed (P2).
    pub phantom: u64,
    /// Stored more than once (P5).
    pub duplicated: u64,
    /// Behind a later one of the same sender (P4).
    pub reordered: u64,
    /// Bodies that aren't what was sent (P2).
    pub damaged_bodies: u64,
    /// Offsets that hold no record (P3).
    pub missing_offsets: u64,
    /// The first few, for a person.
    pub texts: Vec<String>,
}

impl Findings {
    /// Whether nothing is wrong.
    pub fn clean(&self) -> bool {
        let records = self.lost + self.phantom + self.duplicated + self.reordered;
        records + self.damaged_bodies + self.missing_offsets == 0
    }

    fn say(&mut self, text: String) {
        if self.texts.len() < TEXTS_MAX {
            self.texts.push(text);
        }
    }

    /// `stored`: the sender's runs in the order of offsets.
    fn verify_sender(&mut self, number: u32, sent: &Sent, stored: &mut [Run]) {
        for pair in stored.windows(2).filter(|pair| pair[1].first < pair[0].first) {
            self.reordered += pair[1].count;
            self.say(format!("sender {number}: record {} stands behind {}", pair[1].first, pair[0].first));
        }
        stored.sort_by_key(|run| run.first);
        let mut behind = 0;
        for run in stored.iter() {
            let twice = behind.min(run.end()).saturating_sub(run.first);
            if twice > 0 {
                self.duplicated += twice;
                self.say(format!("sender {number}: {twice} records from {} are stored twice", run.first));
            }
            let unsent = run.end().saturating_sub(sent.count.max(run.first));
            let refused: u64 = sent.failed.iter().map(|range| common(range, &(run.first..run.end()))).sum();
            if unsent + refused > 0 {
                self.phantom += unsent + refused;
                self.say(format!("sender {number}: {unsent} records weren't sent, {refused} had failed"));
            }
            behind = behind.max(run.end());
        }
        for run in &sent.acknowledged {
            let found = found_at(run, stored);
            if found < run.count {
                self.lost += run.count - found;
                self.say(format!(
                    "sender {number}: of {} records from {}, acknowledged at partition {} offset {}, {found} are there",
                    run.count, run.first, sent.partition, run.offset
                ));
            }
        }
    }
}

/// How many numbers two ranges share.
fn common(a: &Range<u64>, b: &Range<u64>) -> u64 {
    a.end.min(b.end).saturating_sub(a.start.max(b.start))
}

/// How many records of `run` are in `stored`, sorted by first record, at the same offsets.
fn found_at(run: &Run, stored: &[Run]) -> u64 {
    // Runs that overlap are duplicates: rare, and then each record counts once, at its own offset.
    let from = stored.partition_point(|other| other.end() <= run.first);
    let near = stored[from..].iter().take_while(|other| other.first < run.end());
    let same_place =
        near.filter(|other| other.offset.wrapping_sub(other.first) == run.offset.wrapping_sub(run.first));
    same_place.map(|other| common(&(run.first..run.end()), &(other.first..other.end()))).sum()
}

/// The records read from one partition, from its first offset up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reading {
    /// Sender and run, in the order of offsets.
    runs: Vec<(u32, Run)>,
    /// One behind the last offset.
    pub next: u64,
    /// Bodies that aren't what was sent.
    damaged: u64,
    /// Offsets that hold no record.
    missing: u64,
    /// Of all bodies in order: two replicas that hold the same have the same.
    digest: u64,
}

impl Reading {
    /// Whether another replica gave the same records at the same offsets.
    pub fn same_as(&self, other: &Reading) -> bool {
        (self.next, self.missing, self.digest) == (other.next, other.missing, other.digest)
    }

    /// The next record is at `offset`: those before it don't exist.
    pub fn hole(&mut self, offset: u64) {
        self.missing += offset.abs_diff(self.next);
        self.next = offset;
    }

    /// Takes in the record at the next offset.
    pub fn record(&mut self, body: &[u8]) {
        let offset = self.next;
        self.next += 1;
        self.digest = mix(self.digest ^ hash_bytes(body));
        let Some((sender, number)) = whose(body) else {
            self.damaged += 1;
            return;
        };
        match self.runs.last_mut() {
            Some((of, run)) if *of == sender && run.end() == number && run.offset + run.count == offset => {
                run.count += 1;
            }
            _ => self.runs.push((sender, Run { first: number, offset, count: 1 })),
        }
    }
}

/// Makes the body of a sender's record: any length from [`HEAD_BYTES`] on.
pub fn fill(body: &mut [u8], sender: u32, number: u64) {
    body[..4].copy_from_slice(&sender.to_le_bytes());
    body[4..HEAD_BYTES].copy_from_slice(&number.to_le_bytes());
    for (place, chunk) in (0..).zip(body[HEAD_BYTES..].chunks_mut(8)) {
        chunk.copy_from_slice(&rest(sender, number, place)[..chunk.len()]);
    }
}

fn rest(sender: u32, number: u64, place: u64) -> [u8; 8] {
    mix(number ^ mix((u64::from(sender) << 32) | place)).to_le_bytes()
}

/// Sender and number of a body; `None` when any bit of it is wrong.
fn whose(body: &[u8]) -> Option<(u32, u64)> {
    let sender = u32::from_le_bytes(body.get(..4)?.try_into().ok()?);
    let number = u64::from_le_bytes(body.get(4..HEAD_BYTES)?.try_into().ok()?);
    let mut chunks = (0..).zip(body[HEAD_BYTES..].chunks(8));
    chunks
        .all(|(place, chunk)| chunk == &rest(sender, number, place)[..chunk.len()])
        .then_some((sender, number))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads (sender, number) pairs as one partition.
    fn reading(records: &[(u32, u64)]) -> Reading {
        let mut reading = Reading::default();
        for (sender, number) in records {
            let mut body = [0; 30];
            fill(&mut body, *sender, *number);
            reading.record(&body);
        }
        reading
    }

    /// Two senders in one partition: 0 sent 4 (all acknowledged), 1 sent 4 (two acknowledged, one
    /// unknown, one failed).
    fn account() -> Account {
        let mut account = Account::default();
        for sender in 0..2 {
            assert_eq!(account.sender(0), sender);
            assert_eq!(account.sending(sender, 4), 0);
        }
        account.acknowledged(0, Run { first: 0, offset: 0, count: 2 });
        account.acknowledged(0, Run { first: 2, offset: 4, count: 2 });
        account.acknowledged(1, Run { first: 0, offset: 2, count: 2 });
        account.unknown(1, 1);
        account.failed(1, 3..4);
        account
    }

    const SOUND: [(u32, u64); 6] = [(0, 0), (0, 1), (1, 0), (1, 1), (0, 2), (0, 3)];

    fn findings_of(records: &[(u32, u64)]) -> Findings {
        Findings { texts: Vec::new(), ..account().verify(&[reading(records)]) }
    }

    /// Acknowledged records are there; records with an unknown outcome may be there or not.
    #[test]
    fn sound_readings_pass() {
        assert_eq!(account().totals(), (6, 1, 1));
        assert_eq!(findings_of(&SOUND), Findings::default());
        let with_unknown: Vec<_> = SOUND.into_iter().chain([(1, 2)]).collect();
        assert_eq!(findings_of(&with_unknown), Findings::default());
    }

    /// Each kind of violation is found and counted.
    #[test]
    fn planted_violations_are_found() {
        let with =
            |more: &[(u32, u64)]| -> Vec<_> { SOUND.into_iter().chain(more.iter().copied()).collect() };
        assert_eq!(findings_of(&SOUND[..5]).lost, 1, "the last one is missing");
        let mut swapped = SOUND;
        swapped.swap(1, 2);
        assert_eq!(findings_of(&swapped).lost, 2, "two stand at each other's offset");
        assert_eq!(findings_of(&with(&[(1, 3)])).phantom, 1, "its send had failed");
        assert_eq!(findings_of(&with(&[(1, 4)])).phantom, 1, "it was never sent");
        assert_eq!(findings_of(&with(&[(7, 0)])).phantom, 1, "there is no such sender");
        let twice = findings_of(&with(&[(0, 3)]));
        assert_eq!((twice.duplicated, twice.lost), (1, 0));
        assert!(findings_of(&with(&[(0, 1)])).reordered > 0);
    }

    /// A flipped bit anywhere in a body is seen.
    #[test]
    fn bodies_are_checked_to_the_last_bit() {
        let mut body = [0; 30];
        fill(&mut body, 5, 77);
        assert_eq!(whose(&body), Some((5, 77)));
        for bit in 0..body.len() * 8 {
            let mut bad = body;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(whose(&bad), None, "bit {bit}");
        }
        assert_eq!(whose(&body[..5]), None);
    }
}
