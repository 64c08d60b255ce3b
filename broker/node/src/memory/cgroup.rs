//! Reads the memory limit of this process from its control group, in version 1 or 2.
//!
//! Containers, Kubernetes, and systemd's `MemoryMax` and `MemoryHigh` set such a limit. The limits of parent groups apply too.

use std::fs;
use std::path::Path;

/// Version 1 reports "no limit" as a number near 2^63.
const UNLIMITED_FROM: u64 = 1 << 60;

/// The memory limit of this process in bytes, or `None` if it has no limit.
pub(super) fn memory_limit() -> Option<u64> {
    lowest_limit(&fs::read_to_string("/proc/self/cgroup").ok()?, Path::new("/sys/fs/cgroup"))
}

/// The lowest limit of the groups in `memberships` (the format of `/proc/self/cgroup`) and of their parents.
fn lowest_limit(memberships: &str, mount: &Path) -> Option<u64> {
    let limit_of = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let (root, files) = if controllers.is_empty() {
            (mount.to_owned(), ["memory.max", "memory.high"])
        } else if controllers.split(',').any(|name| name == "memory") {
            (mount.join("memory"), ["memory.limit_in_bytes", "memory.stat"])
        } else {
            return None;
        };
        // A container sees its own group at the root.
        let groups = Path::new(group.trim_start_matches('/')).ancestors();
        let paths = groups.flat_map(|group| files.map(|file| root.join(group).join(file)));
        paths.filter_map(|path| read_limit(&path)).min()
    };
    memberships.lines().filter_map(limit_of).min()
}

/// Reads a file with a number or "max", or `memory.stat`, which has the limit of parents that a container can't see.
fn read_limit(path: &Path) -> Option<u64> {
    let text = fs::read_to_string(path).ok()?;
    let inherited = text.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit "));
    inherited.unwrap_or(&text).trim().parse().ok().filter(|limit| *limit < UNLIMITED_FROM)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_a_group_and_its_parents_counts() {
        let mount = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("system.slice/memory.max", "2000\n"),
            ("system.slice/small.service/memory.max", "1000\n"),
            ("system.slice/large.service/memory.max", "max\n"),
            ("system.slice/slow.service/memory.high", "500\n"),
            ("user.slice/memory.max", "max\n"),
            ("memory/memory.limit_in_bytes", "3000\n"),
        ] {
            let path = mount.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, limit).unwrap();
        }
        let limit = |memberships| lowest_limit(memberships, mount.path());
        assert_eq!(limit("0::/system.slice/small.service\n"), Some(1000));
        assert_eq!(limit("0::/system.slice/large.service\n"), Some(2000));
        assert_eq!(limit("0::/system.slice/slow.service\n"), Some(500));
        assert_eq!(limit("0::/user.slice\n"), None);
        assert_eq!(limit("5:cpu:/system.slice\n4:memory:/docker/1234\n0::/\n"), Some(3000));
        assert_eq!(limit("nonsense\n"), None);
    }

    #[test]
    fn version_1_has_a_number_for_no_limit_and_reports_hidden_parents() {
        let mount = tempfile::tempdir().unwrap();
        let group = mount.path().join("memory");
        fs::create_dir(&group).unwrap();
        fs::write(group.join("memory.limit_in_bytes"), "9223372036854771712\n").unwrap();
        assert_eq!(lowest_limit("4:memory:/pod/node\n", mount.path()), None);
        fs::write(group.join("memory.stat"), "rss 5\nhierarchical_memory_limit 4096\n").unwrap();
        assert_eq!(lowest_limit("4:memory:/pod/node\n", mount.path()), Some(4096));
    }
}
