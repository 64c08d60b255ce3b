//! The table `seeds.txt`, which names a seed that finds each planted bug, and the order in which seeds are tried.
//!
//! Used by `fleetline-zoo` and by the tests of planted bugs. The table is read at run time, so rewriting it rebuilds
//! nothing. It only saves the search: any change of the product can shift a seed's schedule.

use std::collections::BTreeMap;
use std::{fs, io};

use super::mutants;

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/zoo/seeds.txt");
const HEADER: &str =
    "# A seed that finds each planted bug of ../zoo.rs. To update: make mutation-tests ARGS=--record\n";

/// The recorded seeds, by the name of their bug.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordedSeeds(BTreeMap<String, u64>);

impl RecordedSeeds {
    /// The virtual seconds of the safety phase for which the seeds are recorded.
    pub const SECONDS: u64 = 10;

    /// Reads the table from the source tree.
    ///
    /// # Errors
    /// The file can't be read, or has a malformed line.
    pub fn read() -> io::Result<RecordedSeeds> {
        let table = fs::read_to_string(PATH).and_then(|text| RecordedSeeds::parse(&text));
        table.map_err(|error| io::Error::new(error.kind(), format!("{PATH}: {error}")))
    }

    /// Writes the table in the order of the list of bugs. Rows of bugs that no longer exist are dropped.
    ///
    /// # Errors
    /// The file can't be written.
    pub fn write(&self) -> io::Result<()> {
        fs::write(PATH, self.text())
    }

    /// The recorded seed of a bug.
    pub fn get(&self, bug: &str) -> Option<u64> {
        self.0.get(bug).copied()
    }

    /// Records the seed of a bug.
    pub fn set(&mut self, bug: &str, seed: u64) {
        self.0.insert(bug.to_owned(), seed);
    }

    /// The seeds to try for a bug: the recorded seed, and then all others from 1 on.
    pub fn search_order(&self, bug: &str) -> impl Iterator<Item = u64> + use<> {
        let recorded = self.get(bug);
        recorded.into_iter().chain((1..).filter(move |seed| Some(*seed) != recorded))
    }

    fn parse(text: &str) -> io::Result<RecordedSeeds> {
        let row = |line: &str| {
            let row = line.split_once(' ').and_then(|(seed, bug)| Some((bug.to_owned(), seed.parse().ok()?)));
            row.ok_or_else(|| io::Error::other(format!("expected a seed and a bug's name: {line}")))
        };
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        lines.map(row).collect::<io::Result<_>>().map(RecordedSeeds)
    }

    fn text(&self) -> String {
        let rows = mutants().filter_map(|bug| Some(format!("{:>4} {bug}\n", self.get(bug)?)));
        std::iter::once(HEADER.to_owned()).chain(rows).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_names_only_existing_bugs_in_their_order() {
        let table = RecordedSeeds::read().unwrap();
        assert_eq!(table.text(), fs::read_to_string(PATH).unwrap());
    }

    #[test]
    fn the_search_begins_with_the_recorded_seed_and_repeats_none() {
        let table = RecordedSeeds::parse("# A comment\n\n   3 a bug\n").unwrap();
        assert!(table.search_order("a bug").take(4).eq([3, 1, 2, 4]));
        assert!(table.search_order("a new bug").take(4).eq([1, 2, 3, 4]));
    }

    #[test]
    fn malformed_lines_are_rejected() {
        for line in ["3", "a bug", "-1 a bug"] {
            assert!(RecordedSeeds::parse(line).is_err(), "{line}");
        }
    }
}
