//! Permanent losses of a disk: damaged files, empty folders, old copies, a folder that is gone. Also losses that an
//! operator's command causes.
//!
//! Invariant: disks lose something on the first host that is left only. Damage to a second one could meet the same
//! records, and nobody promises those.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::World;
use crate::damage::Part;
use crate::random::Random;
use crate::timeline::DARK;
use crate::tools::run;

/// In so long a replica is refilled.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(120);

/// Makes changes to a disk survive a power cut.
fn sync(folder: &Path) -> io::Result<()> {
    run(&["sync", "-f", &folder.display().to_string()]).map(drop)
}

/// Leaves a folder empty; it may be where a disk is mounted.
pub fn empty_folder(folder: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            std::fs::remove_dir_all(entry.path())?
        } else {
            std::fs::remove_file(entry.path())?
        }
    }
    sync(folder)
}

impl World {
    /// Kills the node whose disk may lose something. Gives its folder, unless its disk has no power.
    fn spoil(&mut self) -> io::Result<Option<PathBuf>> {
        if self.cluster.node(0).pid().is_some() {
            self.cluster.node(0).kill()?;
        }
        Ok(self.dark.is_empty().then(|| self.cluster.node(0).folder().to_owned()))
    }

    /// Damages some of its files.
    pub(super) fn corrupt(&mut self, part: Part, random: &mut Random) -> io::Result<String> {
        let Some(folder) = self.spoil()? else { return Ok(DARK.to_owned()) };
        self.spoiled |= part == Part::State;
        Ok(format!("{}: {}", self.name(0), part.damage(&folder, random)?))
    }

    /// Takes its log, its state, or both.
    pub(super) fn empty(&mut self, random: &mut Random) -> io::Result<String> {
        let Some(folder) = self.spoil()? else { return Ok(DARK.to_owned()) };
        let gone = [&["log"][..], &["state"], &["log", "state"]][random.below(3) as usize];
        gone.iter().try_for_each(|name| empty_folder(&folder.join(name)))?;
        Ok(format!("{}: {} emptied", self.name(0), gone.join(" and ")))
    }

    /// Has it refilled, and kills it meanwhile or soon afterwards; what it has of snapshots is damaged then.
    pub(super) fn refill_badly(&mut self, random: &mut Random) -> io::Result<String> {
        let Some(folder) = self.spoil()? else { return Ok(DARK.to_owned()) };
        ["log", "state"].iter().try_for_each(|name| empty_folder(&folder.join(name)))?;
        self.cluster.node(0).start(&[])?;
        // A snapshot that arrives is there for moments only.
        let begun = Instant::now();
        let time_limit = Duration::from_millis(random.within(2_000..8_000));
        while begun.elapsed() < time_limit && !Part::Snapshots.is_there(&folder)? {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.start_ended()?;
        self.cluster.node(0).kill()?;
        Ok(format!("{}: refilled, then {}", self.name(0), Part::Snapshots.damage(&folder, random)?))
    }

    /// Copies its disk, lets it go on for some seconds, and puts the copy back. It notices and ends; the next start
    /// has it refilled.
    pub(super) fn put_back_copy(&mut self, random: &mut Random) -> io::Result<String> {
        let Some(folder) = self.spoil()? else { return Ok(DARK.to_owned()) };
        let copy = folder.with_extension("copy");
        let seconds = random.within(1..6);
        let text = |path: &Path| path.display().to_string();
        run(&["cp", "-a", &text(&folder), &text(&copy)])?;
        self.start_ended()?;
        self.wait_ready()?;
        std::thread::sleep(Duration::from_secs(seconds));
        self.cluster.node(0).kill()?;
        empty_folder(&folder)?;
        run(&["cp", "-a", &format!("{}/.", text(&copy)), &text(&folder)])?;
        sync(&folder)?;
        std::fs::remove_dir_all(&copy)?;
        self.may_end = true;
        Ok(format!("{}: its disk is as it was {seconds} s ago", self.name(0)))
    }

    /// Its folder is gone, and the machine with it. A new node joins and takes its place, as the manual says.
    ///
    /// While another replica is being refilled, each of the others is needed, and the cluster says so: then the machine
    /// lives on for a moment. Two copies that are lost at a time are more than anybody promises.
    pub(super) fn lose_disk(&mut self) -> io::Result<String> {
        let old = self.id(0)?;
        let name = self.name(0);
        if self.spoil()?.is_none() {
            return Ok(DARK.to_owned());
        }
        self.observer.iter().for_each(|observer| observer.forget(self.cluster.node(0)));
        // The new one has another machine, and so another address.
        let added = self.join()?;
        let new = self.id(added)?;
        let begun = Instant::now();
        while let Err(refused) =
            self.cluster.fleetline(&["cluster", "replace", &old.to_string(), &new.to_string()])
        {
            if begun.elapsed() > REBUILD_TIMEOUT || !refused.to_string().contains("try again") {
                return Err(refused);
            }
            self.start_ended()?;
            self.wait_ready()?;
            std::thread::sleep(Duration::from_secs(2));
            self.cluster.node(0).kill()?;
        }
        empty_folder(self.cluster.node(0).folder())?;
        let name_of_new = self.name(added);
        self.cluster.forget(0);
        self.wait_without(old, self.cluster.len())?;
        Ok(format!("{name} is lost, {name_of_new} takes its place"))
    }

    /// One node is down, and somebody types the wrong ids.
    pub(super) fn mistake(&mut self, one: usize, random: &mut Random) -> io::Result<String> {
        let away = self.id(one)?.to_string();
        let mut others = Vec::new();
        for place in (0..self.cluster.len()).filter(|place| *place != one) {
            others.push(self.id(place)?.to_string());
        }
        self.kill(one, false)?;
        let mut typed = Vec::new();
        for _ in 0..random.within(1..4) {
            let drawn = random.shuffled(&others);
            let [living, other, ..] = drawn.as_slice() else { break };
            let words = match random.below(3) {
                0 => ["cluster", "decommission", living, "--force"],
                1 => ["cluster", "replace", living, &away],
                _ => ["cluster", "replace", living, other],
            };
            let line = words.join(" ");
            if let Ok(output) = self.cluster.fleetline(&words) {
                self.complaints.push(format!("`fleetline {line}` takes a living node away: {output}"));
            }
            typed.push(line);
        }
        Ok(format!("node {away} is down, and somebody types: {}", typed.join("; ")))
    }
}
