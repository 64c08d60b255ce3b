//! Chooses the operating system user that a worker runs as.
//!
//! An app is untrusted code. It must not read the hub's keys and data, which belong to the node's user, or the files
//! of another app. A node that runs as root gives each app its own user, by the app's name
//! ([`crate::APP`]). In a container with few user ids, all apps run as `nobody`. `file_access` makes their
//! files readable. A node that is not root cannot switch users. In both cases the kernel confines the worker
//! (`sandbox`). Where it cannot, only a node that runs as root starts apps.
//!
//! An app gets the same user at every start, so it keeps owning the files that it left in shared directories.

use std::fs;

use crate::options::RunAs;

/// `nobody` and its group, on every Linux.
const NOBODY: (u32, u32) = (65534, 65534);
/// The first user id for apps, and the number of ids. No other software allocates this range
/// (<https://systemd.io/UIDS-GIDS>).
const OWN: (u32, u32) = (0x7000_0000, 0x1000_0000);

/// As whom, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Identity {
    /// Each app as a user of its own.
    Own,
    /// Another user and group, which cannot read the node's files.
    Other(u32, u32),
    /// The node's own user, in a sandbox.
    Confined,
    /// The node's own user, with all that it may.
    Trusted,
}

impl Identity {
    /// Of workers on this node.
    pub(crate) fn of(run_as: RunAs) -> Identity {
        match run_as {
            RunAs::Node => Identity::Trusted,
            RunAs::Confined => Identity::Confined,
            RunAs::User { uid, gid } => Identity::Other(uid, gid),
            RunAs::Auto if !rustix::process::geteuid().is_root() => Identity::Confined,
            RunAs::Auto => match fs::read_to_string("/proc/self/uid_map") {
                Ok(map) if has_users(&map) => Identity::Own,
                Ok(_) | Err(_) => Identity::Other(NOBODY.0, NOBODY.1),
            },
        }
    }

    /// A representative user, who can access the same files as the workers.
    pub(crate) fn example(self) -> Option<(u32, u32)> {
        match self {
            Identity::Own => Some((OWN.0, NOBODY.1)),
            Identity::Other(uid, gid) => Some((uid, gid)),
            Identity::Confined | Identity::Trusted => None,
        }
    }

    /// User and group of an app's processes; `None` for the node's own.
    pub(crate) fn user(self, app: Option<&str>) -> Option<(u32, u32)> {
        match (self, app) {
            (Identity::Own, Some(app)) => Some((own_user(app), NOBODY.1)),
            (Identity::Own, None) => Some(NOBODY),
            _ => self.example(),
        }
    }
}

/// Whether a user is an app's own.
pub(crate) fn is_own(uid: u32) -> bool {
    (OWN.0..OWN.0 + OWN.1).contains(&uid)
}

/// FNV-1a, which stays the same with every compiler.
fn own_user(app: &str) -> u32 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    let hash = app.bytes().fold(0xcbf2_9ce4_8422_2325, step);
    OWN.0 + ((hash ^ (hash >> 32)) as u32) % OWN.1
}

/// Whether the apps' user ids are mapped, according to a map in the format of `user_namespaces(7)`: first inside,
/// first outside, count.
fn has_users(map: &str) -> bool {
    let holds = |line: &str| {
        let numbers: Vec<u64> = line.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        let [first, _, count] = numbers[..] else { return false };
        first <= u64::from(OWN.0) && first + count >= u64::from(OWN.0) + u64::from(OWN.1)
    };
    map.lines().any(holds)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A machine has all users, a container perhaps some thousands.
    #[test]
    fn users_of_containers() {
        assert!(has_users("         0          0 4294967295\n"));
        assert!(!has_users("0 100000 65536\n") && !has_users("0 1000 1\n1 100000 65536\n") && !has_users(""));
    }

    /// Pinned: what an app has written stays its own after an upgrade of the node.
    #[test]
    fn each_app_has_its_user() {
        let user = |app| Identity::Own.user(app).unwrap();
        assert_eq!(user(None), NOBODY);
        assert_eq!(user(Some("a")), (0x7962_30c0, NOBODY.1));
        assert_ne!(user(Some("a")), user(Some("b")));
        assert_eq!(Identity::Other(1, 2).user(Some("a")), Some((1, 2)));
        assert_eq!(Identity::Confined.user(Some("a")), None);
    }
}
