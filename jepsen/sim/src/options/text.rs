//! Options as text, so that one command line can reproduce a run with overrides: `nodes=3 faults=Kill,Rot only=4`.

use std::fmt::Debug;
use std::str::FromStr;

use super::{CatchUp, Fault, Impairment, Options, Scenario, Staleness};

impl Options {
    /// Applies the `name=value` pairs in `changes`.
    ///
    /// # Errors
    /// A name is unknown, or a value is invalid. The error names the pair.
    pub fn with(mut self, changes: &str) -> Result<Options, String> {
        for change in changes.split_whitespace() {
            let (name, value) = change.split_once('=').ok_or(format!("{change}: expected name=value"))?;
            self.set(name, value).map_err(|why| format!("{change}: {why}"))?;
        }
        Ok(self)
    }

    /// The text that [`Options::with`] needs to turn `others` into these options.
    pub fn changes_from(&self, others: &Options) -> String {
        let changes = self.named().into_iter().zip(others.named()).filter(|(this, other)| this != other);
        changes.map(|((name, value), _)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
    }

    fn named(&self) -> Vec<(&'static str, String)> {
        let only = self.only.as_ref();
        vec![
            ("nodes", self.nodes.to_string()),
            ("voters", self.voters.to_string()),
            ("partitions", self.partitions.to_string()),
            ("producers", self.producers.to_string()),
            ("devices", self.devices.to_string()),
            ("members", self.members.to_string()),
            ("functions", self.functions.to_string()),
            ("moves", self.moves.to_string()),
            ("operator", self.operator.to_string()),
            ("large_twin", self.large_twin.to_string()),
            ("retention_bytes", self.retention_bytes.to_string()),
            ("catch_up_log_bytes", self.catch_up_log_bytes.to_string()),
            ("given_back", self.given_back.to_string()),
            ("fault_every_ms", self.fault_every_ms.to_string()),
            ("faults", list(&self.faults)),
            ("only", only.map_or("all".to_owned(), list)),
            ("state_stalls", self.state_stalls.to_string()),
            ("no_copy", self.no_copy.to_string()),
            ("restore", self.restore.to_string()),
            ("quiet", self.quiet.to_string()),
            ("delay_ms", self.delay_ms.to_string()),
            ("disk_us", self.disk_us.to_string()),
            ("clocks_ms", self.clocks_ms.to_string()),
            ("jumps", self.jumps.to_string()),
            ("topics", self.topics.to_string()),
            ("scenario", self.scenario.map_or("none".to_owned(), |scenario| format!("{scenario:?}"))),
            ("check_flushes", self.check_flushes.to_string()),
            ("fleet_state", self.fleet_state.to_string()),
            ("fleet_services", self.fleet_services.to_string()),
            ("routes", self.routes.to_string()),
            ("compaction", self.compaction.to_string()),
            ("one_node", self.one_node.to_string()),
            ("catch_up", self.catch_up.map_or("none".to_owned(), |scenario| format!("{scenario:?}"))),
            ("impairment", self.impairment.map_or("none".to_owned(), |kind| format!("{kind:?}"))),
            ("staleness", self.staleness.map_or("none".to_owned(), |kind| format!("{kind:?}"))),
            ("transfer_rate", self.transfer_rate.to_string()),
            ("seconds", self.seconds.to_string()),
        ]
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        match name {
            "nodes" => self.nodes = parse(value)?,
            "voters" => self.voters = parse(value)?,
            "partitions" => self.partitions = parse(value)?,
            "producers" => self.producers = parse(value)?,
            "devices" => self.devices = parse(value)?,
            "members" => self.members = parse(value)?,
            "functions" => self.functions = parse(value)?,
            "moves" => self.moves = parse(value)?,
            "operator" => self.operator = parse(value)?,
            "large_twin" => self.large_twin = parse(value)?,
            "retention_bytes" => self.retention_bytes = parse(value)?,
            "catch_up_log_bytes" => self.catch_up_log_bytes = parse(value)?,
            "given_back" => self.given_back = parse(value)?,
            "fault_every_ms" => self.fault_every_ms = parse(value)?,
            "faults" => {
                self.faults =
                    parts(value).map(|name| named("fault", name, &Fault::ALL)).collect::<Result<_, _>>()?
            }
            "only" if value == "all" => self.only = None,
            "only" => self.only = Some(parts(value).map(parse).collect::<Result<_, _>>()?),
            "state_stalls" => self.state_stalls = parse(value)?,
            "no_copy" => self.no_copy = parse(value)?,
            "restore" => self.restore = parse(value)?,
            "quiet" => self.quiet = parse(value)?,
            "delay_ms" => self.delay_ms = parse(value)?,
            "disk_us" => self.disk_us = parse(value)?,
            "clocks_ms" => self.clocks_ms = parse(value)?,
            "jumps" => self.jumps = parse(value)?,
            "topics" => self.topics = parse(value)?,
            "scenario" if value == "none" => self.scenario = None,
            "scenario" => {
                self.scenario = Some(named("scenario", value, &Scenario::ALL.map(|(scenario, _)| scenario))?)
            }
            "check_flushes" => self.check_flushes = parse(value)?,
            "fleet_state" => self.fleet_state = parse(value)?,
            "fleet_services" => self.fleet_services = parse(value)?,
            "routes" => self.routes = parse(value)?,
            "compaction" => self.compaction = parse(value)?,
            "one_node" => self.one_node = parse(value)?,
            "catch_up" if value == "none" => self.catch_up = None,
            "catch_up" => self.catch_up = Some(named("scenario", value, &CatchUp::ALL)?),
            "impairment" if value == "none" => self.impairment = None,
            "impairment" => self.impairment = Some(named("impairment", value, &Impairment::ALL)?),
            "staleness" if value == "none" => self.staleness = None,
            "staleness" => self.staleness = Some(named("staleness", value, &Staleness::ALL)?),
            "transfer_rate" => self.transfer_rate = parse(value)?,
            "seconds" => self.seconds = parse(value)?,
            _ => return Err("no option has this name".to_owned()),
        }
        Ok(())
    }
}

fn list<T: Debug>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|item| format!("{item:?}")).collect::<Vec<_>>().join(",")
}

fn parts(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').filter(|part| !part.is_empty())
}

fn parse<T: FromStr<Err: ToString>>(value: &str) -> Result<T, String> {
    value.parse().map_err(|error: T::Err| error.to_string())
}

/// The value of `all` that has this name. `what` is their kind, for the error.
fn named<T: Copy + Debug>(what: &str, name: &str, all: &[T]) -> Result<T, String> {
    let found = all.iter().copied().find(|value| format!("{value:?}") == name);
    found.ok_or_else(|| format!("no {what} has this name; there are {}", list(all)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applying the textual difference between two sets of options turns the first set into the second.
    #[test]
    fn option_differences_round_trip_as_text() {
        for seed in 1..200 {
            let one = Options::from_seed(seed, 20);
            let other = Options::from_seed(seed + 1, 9);
            let only = (seed % 3 == 0).then(|| [seed, 3].into());
            let other = Options { seed, only, ..other };
            let made = one.clone().with(&other.changes_from(&one)).unwrap();
            assert_eq!(format!("{made:?}"), format!("{other:?}"));
            assert_eq!(one.changes_from(&one), "");
        }
        let options = Options::from_seed(1, 20);
        for wrong in ["nodes", "nodes=x", "nods=3", "faults=Kill,Hill", "only=a"] {
            assert!(options.clone().with(wrong).is_err(), "{wrong}");
        }
    }
}
