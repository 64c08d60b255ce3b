//! The index file (*sidecar*) of a sealed segment. It saves startup from scanning the segment, and keeps entry
//! locations out of memory.
//!
//! ```text
//!   sidecar: magic u32 | crc u32 | segment u32 | bytes u64 | first seq u64 | last seq u64 | table length u32 | table | places
//!   table:   number of groups | group, entries of it, for each | records                         numbers are varints
//!   record:  kind u8 | group | index | term | then
//!              of entries of a group that follow each other:  number of entries | bytes of their frames
//!              of any other frame:                            payload length | frames of the segment before it | payload
//!   places:  for each group of the table its entries in the order of writing, in blocks of 4,096:
//!              number u32 | crc u32 | position u32, payload length u32, for each
//! ```
//! Startup reads only the table. A reader of old entries reads the blocks with their locations
//! (`sealed_locations.rs`).
//!
//! The file is only an optimization. If it is missing, fails its checksum or does not match its segment, the segment
//! is scanned. Release 0.1.0 wrote a format with one record per entry ([`decode_first`]), and scans segments whose
//! index file has the current format.
//!
//! Invariant: a group's records are in the order of its frames. Records of different groups can be in any order.
//!
//! Not here: when it is written (`retention.rs`), what the frames do (`recovery.rs`).

use std::collections::BTreeMap;
use std::io;

use bytes::{Buf, BufMut, Bytes};
use fleetline_env::DiskFile;
use fleetline_types::GroupId;

use crate::entry_locations::{Filed, Spot};
use crate::frame::{Frame, FrameKind, HEADER_BYTES, SegmentSpan};
use crate::segment::Found;

const MAGIC: u32 = u32::from_le_bytes(*b"FLI2");
const HEAD_BYTES: usize = 40;
const MAGIC_FIRST: u32 = u32::from_le_bytes(*b"FLI1");
const HEAD_BYTES_FIRST: usize = 36;
/// Places that are read at a time.
pub(crate) const BLOCK_SPOTS: usize = 4096;
const BLOCK_HEAD_BYTES: usize = 8;
const SPOT_BYTES: usize = 8;

/// Entries of a group that follow each other in the log and, among the group's, in the segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryRun {
    pub(crate) kind: FrameKind,
    pub(crate) group: GroupId,
    pub(crate) first: u64,
    pub(crate) term: u64,
    pub(crate) count: u64,
    /// Of their frames.
    pub(crate) bytes: u64,
    /// The place of the first one.
    pub(crate) at: Filed,
}

impl EntryRun {
    fn new(frame: &Frame, number: u32) -> EntryRun {
        let Frame { kind, group, index: first, term, .. } = *frame;
        EntryRun { kind, group, first, term, count: 1, bytes: frame.bytes(), at: Filed { start: 0, number } }
    }

    fn takes(&self, frame: &Frame) -> bool {
        (self.kind, self.term, self.first + self.count) == (frame.kind, frame.term, frame.index)
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.kind as u8);
        for number in [u64::from(self.group.0), self.first, self.term, self.count, self.bytes] {
            put_varint(out, number);
        }
    }
}

/// Collects what a sidecar will say, frame by frame.
#[derive(Debug, Default)]
pub(crate) struct SidecarBuilder {
    records: Vec<u8>,
    span: Option<(u64, u64)>,
    groups: BTreeMap<GroupId, Entries>,
}

#[derive(Debug, Default)]
struct Entries {
    spots: Vec<Spot>,
    /// The last ones, as long as others may follow them.
    run: Option<EntryRun>,
}

impl SidecarBuilder {
    /// Adds the segment's next frame, which is at `pos`.
    pub(crate) fn add(&mut self, frame: &Frame, pos: u32, payload: &[u8]) {
        let first_seq = self.span.map_or(frame.seq, |(first, _)| first);
        self.span = Some((first_seq, frame.seq));
        if frame.kind.is_entry() {
            let Entries { spots, run } = self.groups.entry(frame.group).or_default();
            match run {
                Some(run) if run.takes(frame) => {
                    run.count += 1;
                    run.bytes += frame.bytes();
                }
                run => {
                    let before = run.replace(EntryRun::new(frame, spots.len() as u32));
                    before.iter().for_each(|run| run.encode(&mut self.records));
                }
            }
            spots.push(Spot { pos, len: frame.len });
            return;
        }
        // The frame's effect depends on the entries before it.
        let before = self.groups.get_mut(&frame.group).and_then(|entries| entries.run.take());
        before.iter().for_each(|run| run.encode(&mut self.records));
        self.records.push(frame.kind as u8);
        let group = u64::from(frame.group.0);
        let seq = frame.seq - first_seq;
        for number in [group, frame.index, frame.term, u64::from(frame.len), seq] {
            put_varint(&mut self.records, number);
        }
        self.records.extend_from_slice(payload);
    }

    /// All frames of a segment.
    pub(crate) fn of(frames: &[Found]) -> SidecarBuilder {
        let mut builder = SidecarBuilder::default();
        frames.iter().for_each(|found| builder.add(&found.frame, found.pos, &found.payload));
        builder
    }

    pub(crate) fn span(&self, id: u32) -> SegmentSpan {
        let (first_seq, last_seq) = self.span.unwrap_or_default();
        SegmentSpan { id, first_seq, last_seq }
    }

    /// The bytes of the sidecar file for a segment of `bytes` bytes.
    pub(crate) fn finish(mut self, id: u32, bytes: u64) -> Vec<u8> {
        let span = self.span(id);
        let mut table = Vec::new();
        put_varint(&mut table, self.groups.len() as u64);
        for (group, entries) in &self.groups {
            put_varint(&mut table, u64::from(group.0));
            put_varint(&mut table, entries.spots.len() as u64);
            entries.run.iter().for_each(|run| run.encode(&mut self.records));
        }
        table.append(&mut self.records);
        let places: usize = self.groups.values().map(|entries| places_bytes(entries.spots.len())).sum();
        let mut out = Vec::with_capacity(HEAD_BYTES + table.len() + places);
        out.put_u32_le(MAGIC);
        out.put_u32_le(0);
        out.put_u32_le(id);
        out.put_u64_le(bytes);
        out.put_u64_le(span.first_seq);
        out.put_u64_le(span.last_seq);
        out.put_u32_le(table.len() as u32);
        out.append(&mut table);
        let crc = crc32c::crc32c(&out[8..]);
        out[4..8].copy_from_slice(&crc.to_le_bytes());
        for block in self.groups.values().flat_map(|entries| entries.spots.chunks(BLOCK_SPOTS)) {
            let at = out.len();
            out.put_u32_le(block.len() as u32);
            out.put_u32_le(0);
            for spot in block {
                out.put_u32_le(spot.pos);
                out.put_u32_le(spot.len);
            }
            let crc = block_crc(id, at as u32, &out[at..]);
            out[at + 4..at + 8].copy_from_slice(&crc.to_le_bytes());
        }
        out
    }
}

/// Bytes of the blocks with the places of so many entries.
fn places_bytes(count: usize) -> usize {
    count * SPOT_BYTES + count.div_ceil(BLOCK_SPOTS) * BLOCK_HEAD_BYTES
}

/// Covers segment and position too, so that no other block can be taken for this one.
fn block_crc(segment: u32, at: u32, block: &[u8]) -> u32 {
    let crc = crc32c::crc32c_append(crc32c::crc32c(&segment.to_le_bytes()), &at.to_le_bytes());
    crc32c::crc32c_append(crc32c::crc32c_append(crc, &block[..4]), &block[BLOCK_HEAD_BYTES..])
}

impl Filed {
    /// Position of the block that holds the place, and its number in that.
    pub(crate) fn block(self) -> (u32, usize) {
        let block = self.number as usize / BLOCK_SPOTS;
        let number = self.number as usize % BLOCK_SPOTS;
        (self.start + (block * (BLOCK_HEAD_BYTES + BLOCK_SPOTS * SPOT_BYTES)) as u32, number)
    }
}

/// Reads the places of a block; `None` when the bytes can't be trusted.
pub(crate) fn read_block(file: &dyn DiskFile, segment: u32, at: u32) -> io::Result<Option<Vec<Spot>>> {
    let mut bytes = vec![0; BLOCK_HEAD_BYTES + BLOCK_SPOTS * SPOT_BYTES];
    let found = file.read_at(u64::from(at), &mut bytes)?;
    Ok(decode_block(segment, at, &bytes[..found]))
}

pub(crate) fn decode_block(segment: u32, at: u32, bytes: &[u8]) -> Option<Vec<Spot>> {
    let mut head = bytes;
    let count = head.try_get_u32_le().ok()? as usize;
    let crc = head.try_get_u32_le().ok()?;
    let block = bytes.get(..BLOCK_HEAD_BYTES + count.checked_mul(SPOT_BYTES)?)?;
    let mut spots = &block[BLOCK_HEAD_BYTES..];
    let is_good = block_crc(segment, at, block) == crc;
    is_good.then(|| (0..count).map(|_| Spot { pos: spots.get_u32_le(), len: spots.get_u32_le() }).collect())
}

/// One record of a sidecar.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Record {
    Entries(EntryRun),
    Note(Frame, Bytes),
}

/// The table of a sidecar that matches its checksum.
#[derive(Debug)]
pub(crate) struct Sidecar {
    pub(crate) span: SegmentSpan,
    /// Bytes of the segment when it was sealed.
    pub(crate) bytes: u64,
    pub(crate) records: Vec<Record>,
}

impl Sidecar {
    /// Reads the table of the sidecar of segment `id`; `None` when the bytes can't be trusted.
    pub(crate) fn read(id: u32, file: &dyn DiskFile) -> io::Result<Option<Sidecar>> {
        let mut head = [0; HEAD_BYTES];
        if file.read_at(0, &mut head)? < HEAD_BYTES || !head.starts_with(&MAGIC.to_le_bytes()) {
            return Ok(None);
        }
        let len = HEAD_BYTES as u64 + u64::from((&head[HEAD_BYTES - 4..]).get_u32_le());
        if len > file.len()? {
            return Ok(None);
        }
        let mut bytes = vec![0; len as usize];
        let found = file.read_at(0, &mut bytes)?;
        bytes.truncate(found);
        Ok(Sidecar::decode(id, &bytes.into()))
    }

    /// Like [`Sidecar::read`], from bytes that may extend beyond the table.
    pub(crate) fn decode(id: u32, bytes: &Bytes) -> Option<Sidecar> {
        let mut head = bytes.get(..HEAD_BYTES)?;
        let magic = head.get_u32_le();
        let crc = head.get_u32_le();
        let found_id = head.get_u32_le();
        let segment_bytes = head.get_u64_le();
        let first_seq = head.get_u64_le();
        let last_seq = head.get_u64_le();
        let end = HEAD_BYTES.checked_add(head.get_u32_le() as usize)?;
        if magic != MAGIC || found_id != id || crc32c::crc32c(bytes.get(8..end)?) != crc {
            return None;
        }
        let mut rest = bytes.slice(HEAD_BYTES..end);
        let mut start = end;
        let mut groups = BTreeMap::new();
        for _ in 0..take_varint(&mut rest)? {
            let group = GroupId(u32::try_from(take_varint(&mut rest)?).ok()?);
            groups.insert(group, Filed { start: u32::try_from(start).ok()?, number: 0 });
            start = start.checked_add(places_bytes(u32::try_from(take_varint(&mut rest)?).ok()? as usize))?;
        }
        let mut records = Vec::new();
        let mut frames = 0u64;
        let mut all_bytes = 0u64;
        while rest.has_remaining() {
            let record = take_record(&mut rest, first_seq, &mut groups)?;
            let (count, bytes) = match &record {
                Record::Entries(run) => (run.count, run.bytes),
                Record::Note(frame, _) => (1, frame.bytes()),
            };
            (frames, all_bytes) = (frames.checked_add(count)?, all_bytes.checked_add(bytes)?);
            records.push(record);
        }
        let span = SegmentSpan { id, first_seq, last_seq };
        let whole = first_seq.checked_add(frames)? == last_seq.checked_add(1)? && all_bytes == segment_bytes;
        whole.then_some(Sidecar { span, bytes: segment_bytes, records })
    }

    /// The entries that it speaks of.
    pub(crate) fn entries(&self) -> impl Iterator<Item = &EntryRun> + '_ {
        self.records.iter().filter_map(|record| match record {
            Record::Entries(run) => Some(run),
            Record::Note(..) => None,
        })
    }
}

fn take_record(rest: &mut Bytes, first_seq: u64, groups: &mut BTreeMap<GroupId, Filed>) -> Option<Record> {
    let kind = FrameKind::from_u8(rest.try_get_u8().ok()?)?;
    let group = GroupId(u32::try_from(take_varint(rest)?).ok()?);
    let index = take_varint(rest)?;
    let term = take_varint(rest)?;
    let number = take_varint(rest)?;
    let other = take_varint(rest)?;
    if kind.is_entry() {
        // Users of the run compute its end, so that must not overflow.
        index.checked_add(number)?;
        // Entries without bytes would not keep their segment from being deleted.
        if other / (HEADER_BYTES as u64) < number {
            return None;
        }
        let next = groups.get_mut(&group)?;
        let at = *next;
        next.number = next.number.checked_add(u32::try_from(number).ok()?)?;
        let run = EntryRun { kind, group, first: index, term, count: number, bytes: other, at };
        return Some(Record::Entries(run));
    }
    let len = u32::try_from(number).ok()?;
    let seq = first_seq.checked_add(other)?;
    let payload = (rest.len() >= len as usize).then(|| rest.split_to(len as usize))?;
    let frame = Frame { kind, entry_kind: 0, head_len: 0, len, group, index, term, seq, place: 0 };
    Some(Record::Note(frame, payload))
}

/// The frames of a sidecar of release 0.1.0, and the bytes of its segment:
/// `magic u32 | crc u32 | segment u32 | bytes u64 | first seq u64 | last seq u64 | records`, each of these
/// `kind u8 | group | index | term | payload length | payload unless an entry`.
pub(crate) fn decode_first(span: SegmentSpan, bytes: &Bytes) -> Option<(Vec<Found>, u64)> {
    let mut head = bytes.get(..HEAD_BYTES_FIRST)?;
    let magic = head.get_u32_le();
    let crc = head.get_u32_le();
    let id = head.get_u32_le();
    let segment_bytes = head.get_u64_le();
    let first_seq = head.get_u64_le();
    let last_seq = head.get_u64_le();
    let is_this = SegmentSpan { id, first_seq, last_seq } == span;
    if magic != MAGIC_FIRST || !is_this || crc32c::crc32c(&bytes[8..]) != crc {
        return None;
    }
    let mut rest = bytes.slice(HEAD_BYTES_FIRST..);
    let mut frames = Vec::new();
    let mut pos = 0u64;
    let mut seq = first_seq;
    while rest.has_remaining() {
        let kind = FrameKind::from_u8(rest.try_get_u8().ok()?)?;
        let group = GroupId(u32::try_from(take_varint(&mut rest)?).ok()?);
        let index = take_varint(&mut rest)?;
        let term = take_varint(&mut rest)?;
        let len = u32::try_from(take_varint(&mut rest)?).ok()?;
        let payload_len = if kind.is_entry() { 0 } else { len as usize };
        let payload = (rest.len() >= payload_len).then(|| rest.split_to(payload_len))?;
        let frame = Frame { kind, entry_kind: 0, head_len: 0, len, group, index, term, seq, place: 0 };
        frames.push(Found { frame, pos: u32::try_from(pos).ok()?, payload });
        pos += frame.bytes();
        seq += 1;
    }
    (seq == last_seq + 1 && pos == segment_bytes).then_some((frames, segment_bytes))
}

fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn take_varint(bytes: &mut Bytes) -> Option<u64> {
    let mut number = 0u64;
    for shift in (0..64).step_by(7) {
        let byte = bytes.try_get_u8().ok()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// The sidecar that release 0.1.0 wrote.
#[cfg(test)]
pub(crate) fn encode_first(id: u32, frames: &[Found]) -> Vec<u8> {
    let mut out = Vec::new();
    [MAGIC_FIRST, 0, id].into_iter().for_each(|number| out.put_u32_le(number));
    let seq = |found: Option<&Found>| found.map_or(0, |found| found.frame.seq);
    let bytes = frames.iter().map(|found| found.frame.bytes()).sum();
    [bytes, seq(frames.first()), seq(frames.last())].into_iter().for_each(|number| out.put_u64_le(number));
    for Found { frame, payload, .. } in frames {
        out.push(frame.kind as u8);
        for number in [u64::from(frame.group.0), frame.index, frame.term, u64::from(frame.len)] {
            put_varint(&mut out, number);
        }
        out.extend_from_slice(payload);
    }
    let crc = crc32c::crc32c(&out[8..]);
    out[4..8].copy_from_slice(&crc.to_le_bytes());
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: FrameKind, group: u32, index: u64, seq: u64) -> Frame {
        let group = GroupId(group);
        Frame { kind, entry_kind: 0, head_len: 0, len: 4, group, index, term: 2, seq, place: 0 }
    }

    /// Sidecars give back what was put in, and any flipped byte or other number makes what it is part of useless.
    #[test]
    fn sidecars_are_checked() {
        let frames = [
            frame(FrameKind::Entry, 3, 7, 5),
            frame(FrameKind::Entry, 4, 1, 6),
            frame(FrameKind::Entry, 3, 8, 7),
            frame(FrameKind::Vote, 3, 0, 8),
            frame(FrameKind::Entry, 3, 9, 9),
        ];
        let mut builder = SidecarBuilder::default();
        for (at, frame) in frames.iter().enumerate() {
            builder.add(frame, 52 * at as u32, b"vote");
        }
        let bytes = builder.finish(7, 5 * 52);
        let sidecar = Sidecar::decode(7, &bytes.clone().into()).unwrap();
        assert_eq!(sidecar.span, SegmentSpan { id: 7, first_seq: 5, last_seq: 9 });
        let runs: Vec<_> =
            sidecar.entries().map(|run| (run.group.0, run.first, run.count, run.at.number)).collect();
        assert_eq!(runs, [(3, 7, 2, 0), (3, 9, 1, 2), (4, 1, 1, 0)]);
        assert_eq!(sidecar.records[1], Record::Note(frames[3], Bytes::from_static(b"vote")));
        let places = |bytes: &[u8], at: Filed| {
            let (block, _) = at.block();
            decode_block(7, block, &bytes[block as usize..])
        };
        let group_3 = sidecar.entries().next().unwrap().at;
        let spots = places(&bytes, group_3).unwrap();
        assert_eq!(
            spots.iter().map(|spot| (spot.pos, spot.len)).collect::<Vec<_>>(),
            [(0, 4), (104, 4), (208, 4)]
        );
        assert!(Sidecar::decode(8, &bytes.clone().into()).is_none());
        for at in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[at] ^= 1;
            let all = sidecar.entries().all(|run| places(&bad, run.at).is_some());
            assert!(!all || Sidecar::decode(7, &bad.into()).is_none(), "byte {at}");
        }
    }

    /// A run whose end is no number makes the sidecar useless, though its checksum is right.
    #[test]
    fn runs_end_at_a_number() {
        for (index, is_good) in [(u64::MAX - 1, true), (u64::MAX, false)] {
            let mut builder = SidecarBuilder::default();
            builder.add(&frame(FrameKind::Entry, 3, index, 5), 0, &[]);
            assert_eq!(Sidecar::decode(7, &builder.finish(7, 52).into()).is_some(), is_good, "{index}");
        }
    }

    #[test]
    fn a_run_has_at_least_the_bytes_of_its_headers() {
        for (bytes, is_good) in [(HEADER_BYTES as u64, true), (HEADER_BYTES as u64 - 1, false)] {
            let mut builder = SidecarBuilder::default();
            builder.add(&frame(FrameKind::Entry, 3, 0, 5), 0, &[]);
            builder.groups.get_mut(&GroupId(3)).unwrap().run.as_mut().unwrap().bytes = bytes;
            assert_eq!(Sidecar::decode(7, &builder.finish(7, bytes).into()).is_some(), is_good, "{bytes}");
        }
    }

    /// A group with more places than a block holds finds each of them.
    #[test]
    fn places_in_many_blocks() {
        let mut builder = SidecarBuilder::default();
        let count = 2 * BLOCK_SPOTS as u64 + 5;
        for seq in 0..count {
            builder.add(&frame(FrameKind::Entry, 1, seq, seq), 52 * seq as u32, &[]);
            builder.add(&frame(FrameKind::Entry, 2, seq, seq), 7, &[]);
        }
        let bytes = builder.finish(7, 0);
        let table = HEAD_BYTES + (&bytes[HEAD_BYTES - 4..]).get_u32_le() as usize;
        let start = (table + places_bytes(count as usize)) as u32;
        for (start, factor) in [(table as u32, 52), (start, 0)] {
            for number in [0, BLOCK_SPOTS as u32 - 1, BLOCK_SPOTS as u32, count as u32 - 1] {
                let (block, at) = Filed { start, number }.block();
                let spots = decode_block(7, block, &bytes[block as usize..]).unwrap();
                assert_eq!(spots[at].pos, if factor == 0 { 7 } else { factor * number });
            }
        }
    }

    /// The format of release 0.1.0 is readable.
    #[test]
    fn the_first_form() {
        let vote =
            Found { frame: frame(FrameKind::Vote, 3, 0, 5), pos: 0, payload: Bytes::from_static(b"vote") };
        let entry = Found { frame: frame(FrameKind::Entry, 3, 9, 6), pos: 52, payload: Bytes::new() };
        let bytes = encode_first(7, &[vote, entry]);
        assert_eq!(bytes[36..], [7, 3, 0, 2, 4, b'v', b'o', b't', b'e', 3, 3, 9, 2, 4]);
        let span = SegmentSpan { id: 7, first_seq: 5, last_seq: 6 };
        let (frames, len) = decode_first(span, &bytes.clone().into()).unwrap();
        assert_eq!((frames.len(), len, frames[1].pos, frames[1].frame.index), (2, 104, 52, 9));
        assert_eq!(&frames[0].payload[..], b"vote");
        for at in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[at] ^= 1;
            assert!(decode_first(span, &bad.into()).is_none(), "byte {at}");
        }
    }
}
