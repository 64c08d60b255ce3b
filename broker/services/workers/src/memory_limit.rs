//! Kills workers that exceed their memory or disk limit, together with their child processes.
//!
//! One task per node reads `/proc` once a second, and sums the resident memory of each process group and its
//! descendants. A descendant that was found once stays tracked. The operating system's own limits do not suit
//! interpreters: Node reserves far more address space than it uses, and a heap limit misses buffers. Without `/proc`,
//! nothing is monitored. `disk_limit.rs` measures disk usage. When the disk is nearly full, the worker that uses the
//! most is killed.

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::disk_limit::{Places, Used, free};
use crate::process_tree::{Stat, line, processes};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between disk scans, as a multiple of the time that a scan takes.
const DISK_SHARE: u32 = 20;
/// A worker that uses less than this is never killed for a nearly full disk.
const DISK_PART: u64 = 16 << 20;

/// All groups that are watched.
#[derive(Default)]
pub(crate) struct Watch {
    groups: Mutex<HashMap<i32, Group>>,
}

struct Group {
    limits: Limits,
    places: Places,
    exceeded: Arc<Exceeded>,
}

/// The limits of one process together with its descendants.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Limits {
    /// Resident bytes.
    pub(crate) memory: u64,
    /// Bytes of its files, and how many.
    pub(crate) disk: Used,
    /// Bytes that are to stay free for others on the disk.
    pub(crate) disk_free: u64,
}

/// Tells that a process has more than it may.
#[derive(Default)]
pub(crate) struct Exceeded {
    what: Mutex<String>,
    notify: Notify,
}

impl Exceeded {
    fn tell(&self, what: &str) {
        what.clone_into(&mut self.what.lock());
        self.notify.notify_one();
    }

    /// Waits until a limit is exceeded, and returns the description.
    pub(crate) async fn wait(&self) -> String {
        self.notify.notified().await;
        self.what.lock().clone()
    }
}

/// A group that is watched until this is dropped.
pub(crate) struct Watched {
    watch: Arc<Watch>,
    group: i32,
    pub(crate) exceeded: Arc<Exceeded>,
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.watch.groups.lock().remove(&self.group);
    }
}

impl Watch {
    pub(crate) fn add(self: &Arc<Self>, group: i32, limits: Limits, places: Places) -> Watched {
        let exceeded = Arc::new(Exceeded::default());
        self.groups.lock().insert(group, Group { limits, places, exceeded: Arc::clone(&exceeded) });
        Watched { watch: Arc::clone(self), group, exceeded }
    }

    fn check_memory(&self, used: &HashMap<i32, u64>) {
        for (id, group) in self.groups.lock().iter() {
            if used.get(id).is_some_and(|used| *used > group.limits.memory) {
                group.exceeded.tell("exceeded its memory limit");
            }
        }
    }

    /// Looks at the files of all. Blocks.
    fn look_at_disk(&self) {
        let all: Vec<(i32, Limits, Places)> = {
            let groups = self.groups.lock();
            groups.iter().map(|(id, group)| (*id, group.limits, group.places.clone())).collect()
        };
        let used = all.into_iter().map(|(id, limits, places)| {
            let is_full = free(&places.home).is_some_and(|free| free < limits.disk_free);
            (id, places.used(limits.disk.files), is_full)
        });
        self.check_disk(&used.collect::<Vec<_>>());
    }

    /// Chooses the workers to kill, from each worker's disk usage and whether its disk is nearly full.
    fn check_disk(&self, used: &[(i32, Used, bool)]) {
        let most = used.iter().filter(|(_, used, is_full)| *is_full && used.bytes >= DISK_PART);
        let most = most.max_by_key(|(_, used, _)| used.bytes).map(|(id, ..)| *id);
        let groups = self.groups.lock();
        for (id, used, _) in used {
            let Some(group) = groups.get(id) else { continue };
            let allowed = group.limits.disk;
            if used.bytes > allowed.bytes || used.files > allowed.files {
                group.exceeded.tell("exceeded its disk limit");
            } else if most == Some(*id) {
                group.exceeded.tell("used the most space on a disk that is nearly full");
            }
        }
    }
}

/// Processes that have left the group of their worker: id and start, and that group.
type Away = HashMap<(i32, u64), i32>;

/// Watches until `watch` is dropped.
pub(crate) async fn run(watch: Weak<Watch>) {
    let mut away = Away::new();
    let mut interval = tokio::time::interval(CHECK_INTERVAL);
    let mut disk_at = Instant::now();
    loop {
        interval.tick().await;
        let Some(watch) = watch.upgrade() else { return };
        let groups: Vec<i32> = watch.groups.lock().keys().copied().collect();
        if groups.is_empty() {
            continue;
        }
        if Instant::now() >= disk_at {
            let begun = Instant::now();
            let watch = Arc::clone(&watch);
            // It can only fail with the runtime's end.
            let _ = tokio::task::spawn_blocking(move || watch.look_at_disk()).await;
            disk_at = begun + begun.elapsed() * DISK_SHARE;
        }
        let known = std::mem::take(&mut away);
        let read = tokio::task::spawn_blocking(move || {
            used_by_group(&processes(Path::new("/proc")), &groups, &known, page_bytes())
        });
        if let Ok((used, found)) = read.await {
            watch.check_memory(&used);
            away = found;
        }
    }
}

fn page_bytes() -> u64 {
    rustix::param::page_size() as u64
}

/// The resident bytes of each process group including descendants that have left it, and those descendants.
fn used_by_group(
    all: &HashMap<i32, Stat>,
    groups: &[i32],
    known: &Away,
    page_bytes: u64,
) -> (HashMap<i32, u64>, Away) {
    let mut used = HashMap::new();
    let mut away = Away::new();
    let group_of = |(id, stat): (i32, Stat)| {
        let is_there = groups.contains(&stat.group).then_some(stat.group);
        is_there.or_else(|| known.get(&(id, stat.started)).copied())
    };
    for (id, stat) in all {
        let Some(group) = line(all, *id).find_map(group_of) else { continue };
        *used.entry(group).or_default() += stat.pages * page_bytes;
        if group != stat.group {
            away.insert((*id, stat.started), group);
        }
    }
    (used, away)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exceeded_limit(watched: &Watched) -> Option<String> {
        futures::FutureExt::now_or_never(watched.exceeded.wait())
    }

    /// Too many bytes or files; and of those within their limits only the one with most, when the disk is nearly full.
    #[test]
    fn groups_that_fill_the_disk_are_reported() {
        const MIB: u64 = 1 << 20;
        let watch = Arc::new(Watch::default());
        let limits = Limits { disk: Used { bytes: 100 * MIB, files: 10 }, ..Limits::default() };
        let all = [1, 2, 3, 4].map(|group| watch.add(group, limits, Places::default()));
        let used = |mib: u64, files| Used { bytes: mib * MIB, files };
        watch.check_disk(&[(1, used(101, 1), false), (2, used(1, 11), false), (3, used(90, 1), false)]);
        let what = Some("exceeded its disk limit".to_owned());
        assert_eq!(all.each_ref().map(exceeded_limit), [what.clone(), what, None, None]);
        watch.check_disk(&[(1, used(1, 1), true), (3, used(30, 1), true), (4, used(40, 1), true)]);
        let what = Some("used the most space on a disk that is nearly full".to_owned());
        assert_eq!(all.each_ref().map(exceeded_limit), [None, None, None, what]);
    }

    #[test]
    fn groups_above_their_limit_are_reported() {
        let watch = Arc::new(Watch::default());
        let add = |group, memory| watch.add(group, Limits { memory, ..Limits::default() }, Places::default());
        let small = add(1, 100);
        let large = add(2, 1000);
        watch.check_memory(&HashMap::from([(1, 101), (2, 1000), (3, 5000)]));
        assert_eq!(
            (exceeded_limit(&small).as_deref(), exceeded_limit(&large)),
            (Some("exceeded its memory limit"), None)
        );
        drop(small);
        assert_eq!(watch.groups.lock().len(), 1);
    }

    /// The test's own process, as its group's, and as one that has left the group it was known in.
    #[test]
    fn this_process_is_found() {
        let group = rustix::process::getpgrp().as_raw_nonzero().get();
        let own = i32::try_from(std::process::id()).unwrap();
        let all = processes(Path::new("/proc"));
        let (used, away) = used_by_group(&all, &[group], &Away::new(), page_bytes());
        assert!(used[&group] > 0 && !away.contains_key(&(own, all[&own].started)));
        let known = Away::from([((own, all[&own].started), -1)]);
        let (used, away) = used_by_group(&all, &[], &known, page_bytes());
        assert!(used[&-1] > 0 && known.iter().all(|(id, group)| away.get(id) == Some(group)));
    }
}
