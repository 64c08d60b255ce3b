//! How our figures stand beside the best peer of each kind: a table behind the run, on standard error.
//!
//! `main` collects the lines. Of several rounds it is the medians that count. Peers whose acknowledgements mean the same
//! and those whose mean less are compared apart.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use crate::report::{Figure, Line};

const OURS: &str = "fleetline";

/// Figures of one system in one case, a value each round.
type Rounds = BTreeMap<Figure, Vec<f64>>;

/// By system, and what its acknowledgements mean.
type Systems = BTreeMap<(String, &'static str), Rounds>;

/// The measurements, by case.
#[derive(Default)]
pub struct Ratios {
    /// In the order in which they ran.
    cases: Vec<(String, Systems)>,
    /// The case and the system of each round in which the common rate was not sustained.
    overloaded: BTreeSet<(String, String)>,
}

impl Ratios {
    /// Adds what a line says.
    pub fn add(&mut self, line: &Line) {
        let name = line.label();
        if line.missed_common_rate() {
            self.overloaded.insert((name.clone(), line.system().to_owned()));
        }
        let at = self.cases.iter().position(|(case, _)| *case == name).unwrap_or_else(|| {
            self.cases.push((name, BTreeMap::new()));
            self.cases.len() - 1
        });
        let rounds = self.cases[at].1.entry((line.system().to_owned(), line.durability())).or_default();
        for (figure, value) in line.figures() {
            rounds.entry(figure).or_default().push(value);
        }
    }

    /// The table, which is empty when no peer gave a figure, and a note for each common rate that was not sustained.
    #[must_use]
    pub fn table(&self) -> String {
        let mut table = String::new();
        for (case, systems) in &self.cases {
            let ours = systems.iter().find(|((system, _), _)| system == OURS);
            let Some(((_, durability), ours)) = ours else { continue };
            let mut kinds: Vec<&str> = systems.keys().map(|(_, durability)| *durability).collect();
            kinds.sort_unstable_by_key(|kind| (kind != durability, *kind));
            kinds.dedup();
            let is_overloaded = self.overloaded.iter().any(|(overloaded, _)| overloaded == case);
            for (figure, ours) in ours {
                if is_overloaded && matches!(figure, Figure::CommonP50 | Figure::CommonP99) {
                    continue;
                }
                for kind in &kinds {
                    let of_kind = systems.iter().filter(|((system, of), _)| system != OURS && of == kind);
                    let found = of_kind
                        .filter_map(|((system, _), rounds)| Some((median(rounds.get(figure)?), system)));
                    let best = found.reduce(|a, b| if figure.is_better(b.0, a.0) { b } else { a });
                    if let Some((theirs, system)) = best {
                        let ours = median(ours);
                        // Writing to a text can't fail.
                        let _ = writeln!(
                            table,
                            "{case:<26} {:<13} {ours:>12.2} {theirs:>12.2} {system:<14} {kind:<13} {:>8.2}",
                            figure.name(),
                            ours / theirs,
                        );
                    }
                }
            }
        }
        if !table.is_empty() {
            let head = ["case", "figure", OURS, "best peer", "", "which keeps it", "ratio"];
            let [case, figure, ours, theirs, system, kind, ratio] = head;
            let head = format!(
                "{case:<26} {figure:<13} {ours:>12} {theirs:>12} {system:<14} {kind:<13} {ratio:>8}\n"
            );
            table.insert_str(0, &head);
        }
        for (case, system) in &self.overloaded {
            let _ = writeln!(table, "{case}: {system} did not sustain the common rate; lower --common-rate");
        }
        table
    }
}

/// Of one value at least.
pub(crate) fn median(values: &[f64]) -> f64 {
    let mut values = values.to_vec();
    values.sort_unstable_by(f64::total_cmp);
    (values[(values.len() - 1) / 2] + values[values.len() / 2]) / 2.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::Measured;
    use crate::load::common_rate::CommonRate;

    fn line(system: &str, durability: &'static str, per_s: f64, cpu: f64) -> Line {
        let measured = Measured { per_s, cpu_s_per_million: cpu, ..Measured::default() };
        Line::of("fanout", system, durability, Ok(measured))
    }

    /// The best of each kind counts, by figure, and medians of rounds do.
    #[test]
    fn best_peers_are_found() {
        let mut ratios = Ratios::default();
        for (system, durability, per_s, cpu) in [
            (OURS, "fsync", 100.0, 4.0),
            ("nats", "fsync", 10.0, 8.0),
            ("quick", "memory", 200.0, 2.0),
            ("slow", "memory", 50.0, 1.0),
            (OURS, "fsync", 900.0, 4.0),
            (OURS, "fsync", 120.0, 4.0),
        ] {
            ratios.add(&line(system, durability, per_s, cpu));
        }
        let missing = Line::of("fanout", "gone", "memory", Err("not here".into()));
        ratios.add(&missing);
        let table = ratios.table();
        let rows: Vec<Vec<&str>> =
            table.lines().skip(1).map(|row| row.split_whitespace().collect()).collect();
        assert_eq!(
            rows,
            [
                ["fanout", "per_s", "120.00", "10.00", "nats", "fsync", "12.00"],
                ["fanout", "per_s", "120.00", "200.00", "quick", "memory", "0.60"],
                ["fanout", "cpu", "4.00", "8.00", "nats", "fsync", "0.50"],
                ["fanout", "cpu", "4.00", "1.00", "slow", "memory", "4.00"],
            ]
        );
    }

    #[test]
    fn the_common_rate_is_compared_only_if_all_rounds_sustained_it() {
        let round = |system: &str, p99_ms: f64, sustained: bool| {
            let common_rate = Some(CommonRate { per_s: 1000, p50_ms: 1.0, p99_ms, sustained });
            Line::of("fanout", system, "fsync", Ok(Measured { common_rate, ..Measured::default() }))
        };
        let mut ratios = Ratios::default();
        ratios.add(&round(OURS, 2.0, true));
        ratios.add(&round("nats", 8.0, true));
        let table = ratios.table();
        let row: Vec<&str> = table.lines().nth(2).unwrap().split_whitespace().collect();
        assert_eq!(row, ["fanout", "common_p99_ms", "2.00", "8.00", "nats", "fsync", "0.25"]);
        ratios.add(&round("nats", 900.0, false));
        assert_eq!(ratios.table(), "fanout: nats did not sustain the common rate; lower --common-rate\n");
    }

    /// Without peers there is nothing to compare.
    #[test]
    fn alone_says_nothing() {
        let mut ratios = Ratios::default();
        ratios.add(&line(OURS, "fsync", 1.0, 1.0));
        assert_eq!(ratios.table(), "");
    }
}
