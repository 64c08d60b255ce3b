//! Lets the parts of a restore onto several nodes agree with each other.
//!
//! ```text
//! survey ──► wait until all have started ──► restore the partitions ──► survey with shifts ──► wait for all
//! ```
//!
//! The parts have no connection. They exchange surveys through a location that all can write to, normally that of the backups.
//! A part needs the shifts of all partitions, because documents hold offsets of other partitions. It also needs the addresses of
//! the other nodes, and one era. Only the first part restores the control group. The others get it as a new node does.
//!
//! Invariants:
//! 1. A survey with shifts never changes, because other parts may have finished with it. A repeated part reproduces it.
//! 2. A survey belongs to one data directory. So no part continues a restore whose offsets a hub may have issued already.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use fleetline_backup::{Store, SurveyFolder};
use fleetline_partition::Shifts;
use fleetline_types::utc::format_time;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::backup::restore_layout::Layout;
use crate::error::NodeError;

/// The most parts of one restore.
const PARTS_MAX: u32 = 100;
/// The pause between two reads of the surveys.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often a waiting part says what it waits for.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);
const START_OVER: &str = "To start over, stop all parts, delete `restores/` in the location of the surveys, and run all parts \
                          into empty directories";

/// One of several parts, written as `2/3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartNumber {
    /// From 1 to `count`.
    pub(super) number: u32,
    pub(super) count: u32,
}

impl FromStr for PartNumber {
    type Err = String;

    fn from_str(text: &str) -> Result<PartNumber, String> {
        let parsed: Option<(u32, u32)> =
            text.split_once('/').and_then(|(number, count)| number.parse().ok().zip(count.parse().ok()));
        match parsed {
            Some((number, count)) if (1..=count).contains(&number) && count <= PARTS_MAX => {
                Ok(PartNumber { number, count })
            }
            _ => Err(format!(
                "write the part and the number of parts, from 1/1 to {PARTS_MAX}/{PARTS_MAX}, such as 2/3"
            )),
        }
    }
}

/// One node's share of a restore onto several nodes.
#[derive(Clone, Debug)]
pub struct RestorePart {
    pub(super) number: PartNumber,
    folder: SurveyFolder,
    wait: Duration,
    /// Go on although the disk seems too small.
    pub ignores_free_space: bool,
}

/// What all parts must have in common.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Task {
    pub(super) release: String,
    pub(super) cluster: String,
    pub(super) backup_ms: u64,
    /// The time that is restored.
    pub(super) time_ms: u64,
    pub(super) keeps_commands: bool,
    pub(super) restores_revoked: bool,
    pub(super) layout: Layout,
}

/// What a part tells the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Survey {
    pub(super) task: Task,
    /// The id of the part's data directory.
    pub(super) directory: String,
    pub(super) disk_id: String,
    pub(super) peer_address: String,
    pub(super) client_address: String,
    /// The time from which the part derives its offsets.
    pub(super) started_ms: u64,
    /// The lowest era that this part accepts.
    pub(super) era: u32,
    /// The shifts of the part's partitions, once they are restored.
    pub(super) shifts: Option<Shifts>,
}

fn refused(text: String) -> NodeError {
    NodeError::Stopped(text)
}

impl Task {
    /// How the task of another part differs, as the rest of a sentence about that part.
    fn difference(&self, other: &Task) -> Option<String> {
        let counts = [other, self].map(|task| task.layout.nodes().count());
        let differs = |what: &str, theirs: &str, ours: &str| {
            (theirs != ours).then(|| format!("{what} {theirs}, and this part {ours}"))
        };
        let times = |what: &str, theirs: u64, ours: u64| {
            let difference = differs(what, &format_time(theirs), &format_time(ours))?;
            Some(format!("{difference}. Give all parts the same --at"))
        };
        differs("restores the hub", &other.cluster, &self.cluster)
            .or_else(|| differs("runs release", &other.release, &self.release))
            .or_else(|| times("restores the backup of", other.backup_ms, self.backup_ms))
            .or_else(|| times("restores the time", other.time_ms, self.time_ms))
            .or_else(|| differs("has a part count of", &counts[0].to_string(), &counts[1].to_string()))
            .or_else(|| {
                (other.layout != self.layout)
                    .then(|| "sees other backups or files in its location".to_owned())
            })
            .or_else(|| (other != self).then(|| "has another --c2d-messages or --revoked".to_owned()))
    }
}

impl RestorePart {
    /// `surveys` is a location that all parts can write to. The other parts may take the time `wait` to start.
    pub fn new(number: PartNumber, surveys: Store, wait: Duration) -> RestorePart {
        RestorePart { number, folder: SurveyFolder::new(surveys), wait, ignores_free_space: false }
    }

    async fn surveys(&self) -> Result<BTreeMap<u32, Survey>, NodeError> {
        let decode = |(part, text): (u32, bytes::Bytes)| match serde_json::from_slice(&text) {
            Ok(survey) => Ok((part, survey)),
            Err(error) => Err(refused(format!(
                "the survey of part {part} is damaged or from another release ({error}). {START_OVER}"
            ))),
        };
        self.folder.read().await?.into_iter().map(decode).collect()
    }

    /// The time at which an earlier attempt in this `directory` has started, if other parts may have used its shifts.
    ///
    /// # Errors
    /// If the surveys belong to another restore, or this part runs in another directory.
    pub(super) async fn earlier_start(&self, directory: &str) -> Result<Option<u64>, NodeError> {
        let number = self.number.number;
        match self.surveys().await?.remove(&number) {
            Some(own) if own.directory == directory => Ok(own.shifts.is_some().then_some(own.started_ms)),
            Some(other) => Err(refused(format!(
                "part {number} was already started in another data directory, for the node at {}. {START_OVER}",
                other.peer_address
            ))),
            None => match self.folder.finished().await?.first() {
                Some(part) => Err(refused(format!(
                    "part {part} of an earlier restore has left its files. {START_OVER}"
                ))),
                None => Ok(None),
            },
        }
    }

    /// Reads the surveys, and refuses those that don't go with `own`.
    async fn matching_surveys(&self, own: &Survey) -> Result<BTreeMap<u32, Survey>, NodeError> {
        let surveys = self.surveys().await?;
        for (part, other) in &surveys {
            let problem = if *part != self.number.number {
                own.task.difference(&other.task).or_else(|| {
                    (other.peer_address == own.peer_address).then(|| {
                        format!(
                            "has the same address, {}. Give each part its node's --advertise",
                            own.peer_address
                        )
                    })
                })
            } else if other.directory != own.directory {
                Some("also runs in another data directory".to_owned())
            } else {
                let repeated =
                    Survey { shifts: own.shifts.clone().or_else(|| other.shifts.clone()), ..own.clone() };
                (other.shifts.is_some() && *other != repeated)
                    .then(|| "was restored before with other flags, addresses or backups".to_owned())
            };
            if let Some(problem) = problem {
                return Err(refused(format!("part {part} {problem}. {START_OVER}")));
            }
        }
        Ok(surveys)
    }

    /// Publishes `own`, and waits until all parts have got as far: they have started, or they have their shifts too. Returns all
    /// surveys in the order of their parts.
    ///
    /// # Errors
    /// If a part doesn't match, doesn't start in time, or has lost its survey.
    pub(super) async fn exchange(
        &self,
        own: &Survey,
        progress: &impl Fn(&str),
    ) -> Result<Vec<Survey>, NodeError> {
        let PartNumber { number, count } = self.number;
        if self.matching_surveys(own).await?.get(&number).is_none_or(|stored| stored.shifts.is_none()) {
            let text = serde_json::to_vec_pretty(own).map_err(|error| refused(error.to_string()))?;
            self.folder.write(number, text).await.map_err(|error| {
                refused(format!("{error}\nhint: name a location that all parts can write to with --surveys"))
            })?;
        }
        let (begun, is_start) = (Instant::now(), own.shifts.is_none());
        let mut reminded: Option<Instant> = None;
        loop {
            let surveys = self.matching_surveys(own).await?;
            let is_behind =
                |part: &u32| surveys.get(part).is_none_or(|other| !is_start && other.shifts.is_none());
            let behind =
                Vec::from_iter((1..=count).filter(is_behind).map(|part| format!("part {part}"))).join(", ");
            if behind.is_empty() {
                return Ok(surveys.into_values().collect());
            }
            if !surveys.contains_key(&number) {
                return Err(refused(format!("the survey of part {number} was deleted. {START_OVER}")));
            }
            if is_start && begun.elapsed() >= self.wait {
                return Err(refused(format!(
                    "no survey of {behind} has appeared. Run all {count} parts at the same time. If they have separate copies \
                     of the backups, name a shared location with --surveys"
                )));
            }
            if reminded.is_none_or(|at| at.elapsed() >= REMINDER_INTERVAL) {
                let advice =
                    if is_start { "to start" } else { "to finish; if a part has failed, run it again" };
                progress(&format!("waiting for {behind} {advice}"));
                reminded = Some(Instant::now());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Tells the other parts that this part needs no survey any more. Returns a warning if that fails.
    pub(super) async fn finish(&self) -> Option<String> {
        let error = self.folder.finish(self.number.number, self.number.count).await.err()?;
        Some(format!(
            "warning: when all parts are done, delete `restores/` in the location of the surveys: {error}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use fleetline_cluster::{ControlState, Member};
    use fleetline_config::ObjectPlace;
    use fleetline_types::NodeId;

    use super::*;

    fn survey(number: u32, count: u32) -> Survey {
        let nodes = (1..=3).map(|node| (NodeId(node), Member::default())).collect();
        let state = ControlState { nodes, ..ControlState::default() };
        let task = Task {
            release: "1".to_owned(),
            cluster: "c".to_owned(),
            backup_ms: 1000,
            time_ms: 2000,
            keeps_commands: false,
            restores_revoked: false,
            layout: Layout::new(&state, count, &BTreeMap::new()).unwrap(),
        };
        Survey {
            task,
            directory: format!("directory {number}"),
            disk_id: String::new(),
            peer_address: format!("node-{number}:1"),
            client_address: String::new(),
            started_ms: 7,
            era: 1,
            shifts: None,
        }
    }

    /// Two parts that don't wait for each other to start.
    async fn parts(folder: &tempfile::TempDir) -> [RestorePart; 2] {
        let store =
            fleetline_backup::open_backups(&ObjectPlace::Folder(folder.path().to_owned())).await.unwrap();
        ["1/2", "2/2"].map(|text| RestorePart::new(text.parse().unwrap(), store.clone(), Duration::ZERO))
    }

    async fn refusal(part: &RestorePart, own: &Survey) -> String {
        part.exchange(own, &|_| {}).await.unwrap_err().to_string()
    }

    #[test]
    fn a_part_lies_within_the_count() {
        assert_eq!("2/3".parse(), Ok(PartNumber { number: 2, count: 3 }));
        for bad in ["", "2", "0/3", "4/3", "1/0", "1/101", "-1/3", "1/2/3"] {
            assert!(bad.parse::<PartNumber>().is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn missing_and_mismatched_parts_are_named() {
        let folder = tempfile::tempdir().unwrap();
        let [one, two] = parts(&folder).await;
        assert!(refusal(&one, &survey(1, 2)).await.contains("no survey of part 2"));
        let changed = |change: fn(&mut Survey)| {
            let mut own = survey(2, 2);
            change(&mut own);
            own
        };
        for (own, reason) in [
            (changed(|own| own.task.cluster.push('x')), "part 1 restores the hub c, and this part cx"),
            (changed(|own| own.task.release.push('x')), "part 1 runs release"),
            (changed(|own| own.task.backup_ms += 1), "part 1 restores the backup of"),
            (changed(|own| own.task.time_ms += 1), "part 1 restores the time"),
            (changed(|own| own.task.keeps_commands = true), "part 1 has another --c2d-messages"),
            (changed(|own| own.peer_address = "node-1:1".to_owned()), "part 1 has the same address"),
            (survey(2, 3), "part 1 has a part count of 2, and this part 3"),
        ] {
            let refused = refusal(&two, &own).await;
            assert!(refused.contains(reason), "{refused}");
        }
        assert_eq!(two.exchange(&survey(2, 2), &|_| {}).await.unwrap(), [survey(1, 2), survey(2, 2)]);
    }

    #[tokio::test]
    async fn a_part_is_repeated_only_in_its_directory_and_with_the_same_result() {
        let folder = tempfile::tempdir().unwrap();
        let [one, two] = parts(&folder).await;
        let restored = |number| Survey { shifts: Some(Shifts::default()), ..survey(number, 2) };
        let (first, second, quiet) = (restored(1), restored(2), |_: &str| {});
        let (seen_by_one, seen_by_two) =
            tokio::join!(one.exchange(&first, &quiet), two.exchange(&second, &quiet));
        assert_eq!(seen_by_one.unwrap(), seen_by_two.unwrap());
        assert_eq!(one.finish().await, None);

        assert!(
            two.earlier_start("elsewhere").await.unwrap_err().to_string().contains("another data directory")
        );
        assert_eq!(two.earlier_start("directory 2").await.unwrap(), Some(7));
        assert_eq!(two.exchange(&survey(2, 2), &quiet).await.unwrap(), [first, second.clone()]);
        assert!(refusal(&two, &Survey { era: 2, ..second }).await.contains("was restored before"));
        assert_eq!(two.finish().await, None);
        assert_eq!(two.earlier_start("elsewhere").await.unwrap(), None);
    }
}
