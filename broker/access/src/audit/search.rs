//! Finds the newest lines of audit logs that match a filter, page by page.
//!
//! Lines are only roughly in the order of their times, and several logs have lines of the same time. So pages follow the order of
//! [`Position`], which every node computes from a line's text.
//!
//! Invariant: a page has every matching line from its oldest line on, so following [`Found::next`] returns each line once.

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::ops::Range;
use std::path::PathBuf;

use fleetline_types::utc::format_time;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::files::time_of;

/// The place of a line in the order of all logs: its time, followed by a hash that orders the lines of one millisecond.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position(String);

impl Position {
    fn of(time: &str, line: &str) -> Position {
        let hash = digest(&SHA256, line.as_bytes());
        let hash = hash.as_ref()[..8].iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        let is_final = !line.contains(r#","outcome":"begun","#);
        Position(format!("{time}_{}{hash:016x}", u8::from(is_final)))
    }

    /// Reads the text of a [`Found::next`].
    pub fn parse(text: &str) -> Option<Position> {
        let (time, rest) = text.split_once('_')?;
        let is_valid =
            time.len() == format_time(0).len() && rest.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_valid.then(|| Position(text.to_owned()))
    }

    fn time(&self) -> &str {
        self.0.split('_').next().unwrap_or_default()
    }
}

/// The lines that a caller wants. An empty text matches every line. Any other text must occur as whole words, in any case. With a
/// final `*`, its last word is a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Search {
    /// The earliest time, in milliseconds since 1970.
    pub since_ms: u64,
    /// The latest time.
    pub until_ms: Option<u64>,
    /// The [`Found::next`] of the previous page.
    pub before: Option<Position>,
    /// A text in the caller's name or address.
    pub caller: String,
    /// A text in the action.
    pub action: String,
    /// A text in the object or in the details.
    pub object: String,
    /// The outcome.
    pub outcome: String,
    /// The number of lines. A page has more only if they are equal.
    pub limit: usize,
}

/// The fields of a line that a search reads.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Fields {
    caller: String,
    address: String,
    action: String,
    object: String,
    outcome: String,
    details: Vec<String>,
}

impl Search {
    /// A crash can leave a partial line, which matches nothing.
    fn matches(&self, line: &str) -> bool {
        serde_json::from_str::<Fields>(line).is_ok_and(|fields| {
            (has_words(&fields.caller, &self.caller) || has_words(&fields.address, &self.caller))
                && has_words(&fields.action, &self.action)
                && has_words(&fields.outcome, &self.outcome)
                && fields.details.iter().chain([&fields.object]).any(|text| has_words(text, &self.object))
        })
    }
}

fn has_words(text: &str, wanted: &str) -> bool {
    let (wanted, is_prefix) = wanted.strip_suffix('*').map_or((wanted, false), |prefix| (prefix, true));
    if wanted.is_empty() {
        return true;
    }
    let (text, wanted) = (text.to_lowercase(), wanted.to_lowercase());
    let is_in_word = |letter: char| letter.is_alphanumeric() || matches!(letter, '-' | '_');
    text.match_indices(&wanted).any(|(at, _)| {
        !text[..at].ends_with(is_in_word) && (is_prefix || !text[at + wanted.len()..].starts_with(is_in_word))
    })
}

/// A page of lines. `T` is a line, perhaps with its origin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found<T = String> {
    /// The oldest comes first.
    pub lines: Vec<T>,
    /// The position of the oldest line, if older lines match too.
    pub next: Option<Position>,
}

impl<T> Default for Found<T> {
    fn default() -> Found<T> {
        Found { lines: Vec::new(), next: None }
    }
}

/// Collects the newest matching lines from any number of logs, in any order. `O` is the origin of a line.
#[derive(Debug)]
pub struct Matches<O = ()> {
    search: Search,
    since: String,
    until: String,
    bytes_max: usize,
    lines: BTreeMap<Position, Vec<(O, String)>>,
    count: usize,
    bytes: usize,
    /// Matching lines before this position have been left out.
    complete_from: Option<Position>,
}

impl<O: Copy> Matches<O> {
    /// Keeps at most about `bytes_max` bytes.
    pub fn new(search: Search, bytes_max: usize) -> Matches<O> {
        let until = format_time(search.until_ms.unwrap_or(u64::MAX));
        let until = search.before.iter().map(|before| before.time().to_owned()).fold(until, String::min);
        let (since, lines) = (format_time(search.since_ms), BTreeMap::new());
        Matches { search, since, until, bytes_max, lines, count: 0, bytes: 0, complete_from: None }
    }

    /// Whether lines of this time and of earlier times can no longer be on the page.
    pub fn is_too_old(&self, time: &str) -> bool {
        time < self.since.as_str() || self.complete_from.as_ref().is_some_and(|from| time < from.time())
    }

    /// Adds a line, if it matches.
    pub fn add(&mut self, origin: O, line: &str) {
        let Some(position) = self.position(line) else { return };
        self.lines.entry(position).or_default().push((origin, line.to_owned()));
        (self.count, self.bytes) = (self.count + 1, self.bytes + line.len());
        while (self.count > self.search.limit || self.bytes > self.bytes_max) && self.lines.len() > 1 {
            let second = self.lines.keys().nth(1).cloned();
            self.cut_at(second);
        }
    }

    /// Adds the page of one log.
    pub fn add_page(&mut self, origin: O, page: Found) {
        self.cut_at(page.next);
        page.lines.iter().for_each(|line| self.add(origin, line));
    }

    /// Adds the page of a replicated log, without the lines that another log has too.
    pub fn add_copy(&mut self, origin: O, mut page: Found) {
        page.lines
            .retain(|line| self.position(line).is_some_and(|position| !self.lines.contains_key(&position)));
        self.add_page(origin, page);
    }

    /// The page, with the origin of each line.
    pub fn finish_with_origins(self) -> Found<(O, String)> {
        if self.search.limit == 0 {
            return Found::default();
        }
        Found { lines: self.lines.into_values().flatten().collect(), next: self.complete_from }
    }

    /// The page.
    pub fn finish(self) -> Found {
        let Found { lines, next } = self.finish_with_origins();
        Found { lines: lines.into_iter().map(|(_, line)| line).collect(), next }
    }

    /// The position of a line that belongs on the page.
    fn position(&self, line: &str) -> Option<Position> {
        let time = time_of(line).filter(|time| !self.is_too_old(time) && *time <= self.until.as_str())?;
        let position = self.search.matches(line).then(|| Position::of(time, line))?;
        let is_inside = self.search.before.as_ref().is_none_or(|before| position < *before)
            && self.complete_from.as_ref().is_none_or(|from| position >= *from);
        is_inside.then_some(position)
    }

    /// Drops the lines before a position.
    fn cut_at(&mut self, position: Option<Position>) {
        self.complete_from = self.complete_from.take().max(position);
        while let Some(oldest) =
            self.lines.first_entry().filter(|oldest| Some(oldest.key()) < self.complete_from.as_ref())
        {
            for (_, line) in oldest.remove() {
                (self.count, self.bytes) = (self.count - 1, self.bytes - line.len());
            }
        }
    }
}

/// A block ends with the line that makes it this large.
const BLOCK_BYTES: usize = 64 << 10;

/// Consecutive lines of a file, with their earliest and their latest time. Both are empty if no line has a time.
#[derive(Debug)]
struct Block {
    bytes: Range<u64>,
    earliest: String,
    latest: String,
}

/// The blocks of each file that a search has read. A search reads only the blocks that can contribute, so all pages together read
/// a file about twice.
#[derive(Debug, Default)]
pub(super) struct TimeRanges {
    files: HashMap<PathBuf, Vec<Block>>,
}

impl TimeRanges {
    /// Searches these files. It is fastest if newer files come first.
    pub(super) fn scan(&mut self, paths: &[PathBuf], mut matches: Matches) -> io::Result<Found> {
        self.files.retain(|path, _| paths.contains(path));
        for path in paths {
            match File::open(path) {
                Ok(file) => scan_file(file, self.files.entry(path.clone()).or_default(), &mut matches)?,
                // The writer has deleted the oldest file meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(matches.finish())
    }
}

fn scan_file(mut file: impl Read + Seek, blocks: &mut Vec<Block>, matches: &mut Matches) -> io::Result<()> {
    update_blocks(&mut file, blocks)?;
    let mut bytes = Vec::new();
    for block in blocks.iter().rev() {
        if !matches.is_too_old(&block.latest) && block.earliest <= matches.until {
            bytes.clear();
            file.seek(SeekFrom::Start(block.bytes.start))?;
            file.by_ref().take(block.bytes.end - block.bytes.start).read_to_end(&mut bytes)?;
            String::from_utf8_lossy(&bytes).lines().rev().for_each(|line| matches.add((), line));
        }
    }
    Ok(())
}

/// Extends the blocks to the end of the file.
fn update_blocks(mut file: impl Read + Seek, blocks: &mut Vec<Block>) -> io::Result<()> {
    let known = blocks.last().map_or(0, |last| last.bytes.end);
    match file.seek(SeekFrom::End(0))?.cmp(&known) {
        Ordering::Equal => return Ok(()),
        Ordering::Less => blocks.clear(),
        // The last block may be short, or end within a line.
        Ordering::Greater => drop(blocks.pop()),
    }
    let mut start = file.seek(SeekFrom::Start(blocks.last().map_or(0, |last| last.bytes.end)))?;
    let mut reader = BufReader::new(file);
    let mut bytes = Vec::new();
    loop {
        bytes.clear();
        reader.by_ref().take(BLOCK_BYTES as u64).read_to_end(&mut bytes)?;
        if bytes.is_empty() {
            return Ok(());
        }
        reader.read_until(b'\n', &mut bytes)?;
        let text = String::from_utf8_lossy(&bytes);
        let times = || text.lines().filter_map(time_of);
        let [earliest, latest] =
            [times().min(), times().max()].map(|time| time.unwrap_or_default().to_owned());
        let end = start + bytes.len() as u64;
        blocks.push(Block { bytes: start..end, earliest, latest });
        // The writer may be appending, and only the last block may end within a line.
        if bytes.len() < BLOCK_BYTES || !bytes.ends_with(b"\n") {
            return Ok(());
        }
        start = end;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn line(time_ms: u64, object: &str) -> String {
        format!(r#"{{"time":"{}","object":"{object}"}}"#, format_time(time_ms))
    }

    #[test]
    fn texts_match_whole_words_or_prefixes() {
        let line = json!({
            "caller": "person Anna (248289)", "address": "10.1.2.3", "action": "change setting", "object": "policies",
            "outcome": "done", "details": ["policies.plant-10.primaryKey: changed"],
        });
        let rows = [
            (json!({ "caller": "anna", "action": "change", "object": "plant-10", "outcome": "done" }), true),
            (json!({ "caller": "10.1.2.3", "object": "policies" }), true),
            (json!({ "object": "plant-*" }), true),
            (json!({ "object": "plant-1" }), false),
            (json!({ "caller": "ann" }), false),
            (json!({ "caller": "anna", "action": "read setting" }), false),
            (json!({ "outcome": "refused" }), false),
        ];
        for (search, expected) in rows {
            assert_eq!(
                Search::deserialize(&search).unwrap().matches(&line.to_string()),
                expected,
                "{search}"
            );
        }
    }

    /// A file in memory that counts the bytes that are read.
    #[derive(Default)]
    struct CountedFile {
        content: io::Cursor<Vec<u8>>,
        bytes_read: usize,
    }

    impl Read for CountedFile {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.content.read(buffer).inspect(|count| self.bytes_read += count)
        }
    }

    impl Seek for CountedFile {
        fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
            self.content.seek(to)
        }
    }

    fn page(file: &mut CountedFile, blocks: &mut Vec<Block>, search: &Search) -> Found {
        let mut matches = Matches::new(search.clone(), usize::MAX);
        scan_file(file, blocks, &mut matches).unwrap();
        matches.finish()
    }

    /// The file grows with each page, because reading the log is audited too.
    #[test]
    fn all_pages_together_read_a_growing_file_only_a_few_times() {
        let lines: Vec<String> = (0..10_000).map(|time| line(time, &"x".repeat(300))).collect();
        let (mut file, mut blocks) = (CountedFile::default(), Vec::new());
        file.content.get_mut().extend((lines.join("\n") + "\n").bytes());
        let mut search = Search { limit: 500, ..Search::default() };
        let mut found = Vec::new();
        loop {
            let Found { lines, next } = page(&mut file, &mut blocks, &search);
            found.splice(..0, lines);
            file.content.get_mut().extend((line(20_000, "audit") + "\n").bytes());
            search.before = next;
            if search.before.is_none() {
                break;
            }
        }
        assert!(found == lines);
        assert!(file.bytes_read < 4 * file.content.get_ref().len(), "{}", file.bytes_read);
    }

    #[test]
    fn a_search_follows_a_completed_line_and_a_truncated_file() {
        let (mut file, mut blocks) = (CountedFile::default(), Vec::new());
        let search = Search { limit: 9, ..Search::default() };
        let lines = [line(1, &"x".repeat(BLOCK_BYTES)), line(2, "a"), line(3, "b")];
        let text = lines.join("\n") + "\n";
        for (bytes, count) in
            [(BLOCK_BYTES, 0), (text.len() - 5, 2), (text.len(), 3), (lines[0].len() + 1, 1)]
        {
            *file.content.get_mut() = text.as_bytes()[..bytes].to_vec();
            assert!(page(&mut file, &mut blocks, &search).lines == lines[..count], "{bytes}");
        }
    }

    proptest! {
        /// The logs have unordered times, equal lines and different sizes of pages.
        #[test]
        fn pages_have_each_matching_line_once(
            logs in prop::collection::vec(prop::collection::vec((0..12_u64, "[ab]{1,2}"), 0..30), 1..4),
            (since_ms, until_ms, limit, bytes_max) in (0..3_u64, 8..14_u64, 1..9_usize, 1..600_usize),
        ) {
            let folder = tempfile::tempdir().unwrap();
            let mut expected = Vec::new();
            let mut files = Vec::new();
            for (node, log) in logs.iter().enumerate() {
                let path = |(number, part): (usize, &[(u64, String)])| {
                    let path = folder.path().join(format!("{node}-{number}"));
                    let lines: Vec<String> = part.iter().map(|(time, object)| line(*time, object) + "\n").collect();
                    std::fs::write(&path, lines.concat()).unwrap();
                    path
                };
                files.push((TimeRanges::default(), log.chunks(7).enumerate().map(path).collect::<Vec<_>>()));
                let wanted = log.iter().filter(|(time, object)| (since_ms..=until_ms).contains(time) && object.starts_with('a'));
                expected.extend(wanted.map(|(time, object)| (node, line(*time, object))));
            }
            let mut search = Search { since_ms, until_ms: Some(until_ms), object: "a*".into(), limit, ..Search::default() };
            let mut found = Vec::new();
            loop {
                let mut page = Matches::new(search.clone(), usize::MAX);
                for (node, (ranges, paths)) in files.iter_mut().enumerate() {
                    page.add_page(node, ranges.scan(paths, Matches::new(search.clone(), bytes_max)).unwrap());
                }
                let Found { lines, next } = page.finish_with_origins();
                found.splice(..0, lines);
                let Some(next) = next else { break };
                search.before = Position::parse(&next.0);
            }
            prop_assert!(found.is_sorted_by_key(|(_, line)| time_of(line)));
            found.sort();
            expected.sort();
            prop_assert_eq!(found, expected);
        }
    }
}
