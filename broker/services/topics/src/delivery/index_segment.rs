//! An index of one stretch of a partition's log: for each term, the messages that have it.
//!
//! A term is the hash of one level of a topic together with its position, or of the topic's number of levels. A filter has a term
//! for each level that isn't a wildcard, and can only match messages that have all of its terms. So the index serves any
//! depth of tree, and wildcards at any position.
//!
//! Invariant: the index may list messages that don't match, but never omits a matching message.
//!
//! Called by `topic_index`.

use std::hash::BuildHasher;
use std::ops::Range;

/// The most messages in a segment, so that a position within it has 16 bits.
pub(crate) const SPAN_MAX: u64 = 1 << 16;
/// The approximate memory of a segment without its lists.
const STRUCTURE_BYTES: usize = 160;
/// Deeper levels have no term, so that a long topic takes no more memory than this.
const LEVELS_MAX: usize = 32;

/// The terms of a topic or of a filter.
pub(crate) fn terms(seed: &impl BuildHasher, topic: &[u8]) -> Vec<u32> {
    let mut terms = Vec::new();
    let mut count = 0;
    for level in topic.split(|byte| *byte == b'/') {
        match level {
            b"#" => return terms,
            b"+" => {}
            _ if count >= LEVELS_MAX => {}
            level => terms.push(seed.hash_one((count, level)) as u32),
        }
        count += 1_usize;
    }
    terms.push(seed.hash_one(count) as u32);
    terms
}

/// The index of the messages in `offsets`.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) offsets: Range<u64>,
    /// Each term, in order, with the end of its list in `positions`. A term with an empty list counts as present in all messages:
    /// the common prefix of a tree takes no memory.
    terms: Vec<(u32, u32)>,
    positions: Vec<u16>,
}

impl Segment {
    /// `rows` has a term and an offset for each term of each message.
    pub(crate) fn new(offsets: Range<u64>, rows: impl Iterator<Item = (u32, u64)>) -> Segment {
        let mut rows: Vec<u64> =
            rows.map(|(term, offset)| u64::from(term) << 16 | (offset - offsets.start)).collect();
        rows.sort_unstable();
        rows.dedup();
        let mut segment = Segment { offsets, terms: Vec::new(), positions: Vec::new() };
        for of_term in rows.chunk_by(|one, other| one >> 16 == other >> 16) {
            segment.positions.extend(of_term.iter().map(|row| *row as u16));
            segment.end_list((of_term[0] >> 16) as u32);
        }
        segment.shrunk()
    }

    /// Merges this segment with the next segment. Together they span at most [`SPAN_MAX`] messages.
    pub(crate) fn merged(&self, next: &Segment) -> Segment {
        let offsets = self.offsets.start..next.offsets.end;
        let mut merged = Segment { offsets, terms: Vec::new(), positions: Vec::new() };
        let mut sources = [(self, 0, 0), (next, self.span(), 0)];
        while let Some(term) = sources.iter().filter_map(|(of, _, at)| Some(of.terms.get(*at)?.0)).min() {
            for (source, shift, at) in &mut sources {
                if source.terms.get(*at).is_some_and(|(found, _)| *found == term) {
                    let shifted = |position: u64| (position + *shift) as u16;
                    match source.list(*at) {
                        [] => merged.positions.extend((0..source.span()).map(shifted)),
                        list => merged.positions.extend(list.iter().map(|at| shifted(u64::from(*at)))),
                    }
                    *at += 1;
                }
            }
            merged.end_list(term);
        }
        merged.shrunk()
    }

    /// Gives the positions that were added last to `term`.
    fn end_list(&mut self, term: u32) {
        let start = self.terms.last().map_or(0, |(_, end)| *end as usize);
        if (self.positions.len() - start) as u64 * 8 > self.span() * 7 {
            self.positions.truncate(start);
        }
        self.terms.push((term, self.positions.len() as u32));
    }

    fn shrunk(mut self) -> Segment {
        self.terms.shrink_to_fit();
        self.positions.shrink_to_fit();
        self
    }

    fn list(&self, at: usize) -> &[u16] {
        let start = at.checked_sub(1).map_or(0, |before| self.terms[before].1);
        &self.positions[start as usize..self.terms[at].1 as usize]
    }

    /// Its number of messages.
    pub(crate) fn span(&self) -> u64 {
        self.offsets.end - self.offsets.start
    }

    /// The memory that it takes.
    pub(crate) fn bytes(&self) -> usize {
        STRUCTURE_BYTES + size_of_val(&self.terms[..]) + size_of_val(&self.positions[..])
    }

    /// Adds to `found` the first `limit` offsets from `from` on whose messages may have all of `terms`.
    pub(crate) fn find(&self, terms: &[u32], from: u64, limit: usize, found: &mut Vec<u64>) {
        let mut lists = Vec::new();
        for term in terms {
            let Ok(at) = self.terms.binary_search_by_key(term, |(term, _)| *term) else { return };
            lists.extend(Some(self.list(at)).filter(|list| !list.is_empty()));
        }
        lists.sort_unstable_by_key(|list| list.len());
        let Some((shortest, others)) = lists.split_first() else {
            return found.extend((from..self.offsets.end).take(limit));
        };
        let offset = |position: &u16| self.offsets.start + u64::from(*position);
        let rest = &shortest[shortest.partition_point(|position| offset(position) < from)..];
        let common =
            rest.iter().filter(|position| others.iter().all(|list| list.binary_search(position).is_ok()));
        found.extend(common.take(limit).map(offset));
    }
}

#[cfg(test)]
mod tests {
    use std::hash::RandomState;

    use fleetline_topics::matching::matches;

    use super::*;
    use proptest::prelude::*;

    fn index(seed: &RandomState, topics: &[String], offsets: Range<usize>) -> Segment {
        let rows = offsets.clone().flat_map(|offset| {
            terms(seed, topics[offset].as_bytes()).into_iter().map(move |term| (term, offset as u64))
        });
        Segment::new(offsets.start as u64..offsets.end as u64, rows)
    }

    fn find(seed: &RandomState, segment: &Segment, filter: &str, from: u64) -> Vec<u64> {
        let mut found = Vec::new();
        segment.find(&terms(seed, filter.as_bytes()), from, usize::MAX, &mut found);
        found
    }

    #[test]
    fn deep_trees_and_inner_wildcards_are_indexed() {
        let topics: Vec<String> =
            (0..1000).map(|at| format!("acme/plant1/hall/line{}/dev{}/temp", at % 10, at / 10)).collect();
        let seed = RandomState::new();
        let segment = index(&seed, &topics, 0..400).merged(&index(&seed, &topics, 400..1000));
        assert_eq!(find(&seed, &segment, "acme/plant1/hall/line3/dev70/#", 0), [703]);
        assert_eq!(find(&seed, &segment, "+/+/+/+/dev70/temp", 705), [705, 706, 707, 708, 709]);
        assert_eq!(find(&seed, &segment, "acme/plant1/hall/line3/dev70", 0), [0; 0]);
        assert_eq!(segment.positions.len(), 2000, "levels that all topics share take no memory");
    }

    proptest! {
        #[test]
        fn no_match_is_left_out(
            topics in prop::collection::vec("(a/|a/|a/|b/|/){0,3}[aab]?", 2..60),
            filter in "([ab+]?/){0,3}[ab+#]",
            cut in any::<prop::sample::Index>(),
        ) {
            let (seed, cut) = (RandomState::new(), 1 + cut.index(topics.len() - 1));
            let segment = index(&seed, &topics, 0..cut).merged(&index(&seed, &topics, cut..topics.len()));
            let found = find(&seed, &segment, &filter, 0);
            for (offset, topic) in (0..).zip(&topics) {
                prop_assert!(!matches(&filter, topic) || found.contains(&offset));
            }
        }
    }
}
