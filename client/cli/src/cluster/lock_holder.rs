//! The name under which `fleetline cluster rolling-restart` holds the restart lock.
//!
//! The hub grants the lock to whoever gives the holder's name, so the name identifies one process. A process that has ended
//! can't release its lock. The next command for the same node on the same machine does that instead.

use std::path::Path;

use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};

/// This process as a holder of the lock.
pub(super) struct LockHolder {
    /// The name up to the process ID. It is equal for the same node on the same machine.
    prefix: String,
}

impl LockHolder {
    pub(super) fn new(node: u64) -> LockHolder {
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let mut random = [0; 16];
        let scope = process_id_scope().unwrap_or_else(|| {
            _ = getrandom::fill(&mut random);
            HEXLOWER.encode(&random)
        });
        LockHolder::on_machine(node, host.trim(), &scope)
    }

    fn on_machine(node: u64, host: &str, scope: &str) -> LockHolder {
        let id = HEXLOWER.encode(&digest(&SHA256, scope.as_bytes()).as_ref()[..8]);
        LockHolder { prefix: format!("node {node} from {host} ({id}), process ") }
    }

    pub(super) fn name(&self) -> String {
        format!("{}{}", self.prefix, std::process::id())
    }

    /// The holder that the hub's `refusal` names, if it was a command for the same node on this machine and has ended.
    pub(super) fn ended_predecessor(&self, refusal: &str) -> Option<String> {
        let (_, rest) = refusal.split_once(&self.prefix)?;
        let process: u32 = rest.split(' ').next()?.parse().ok()?;
        (!Path::new(&format!("/proc/{process}")).exists()).then(|| format!("{}{process}", self.prefix))
    }
}

/// Identifies the running kernel and the PID namespace. Unlike a host name or a machine ID, it differs between clones.
fn process_id_scope() -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = std::fs::read_link("/proc/self/ns/pid").ok()?;
    Some(format!("{boot}{}", namespace.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_ended_command_for_the_same_node_on_the_same_machine_is_succeeded() {
        let holder = LockHolder::on_machine(2, "hub", "first boot");
        // Linux has no such process ID.
        let ended = |holder: &LockHolder| format!("{}{}", holder.prefix, u32::MAX);
        let succeeds = |name: &str| holder.ended_predecessor(&format!("{name} has the turn"));
        assert_eq!(succeeds(&ended(&holder)), Some(ended(&holder)));

        let clone = LockHolder::on_machine(2, "hub", "second boot");
        assert_ne!(clone.name(), holder.name());
        let other_node = LockHolder::on_machine(3, "hub", "first boot");
        for name in [holder.name(), ended(&clone), ended(&other_node), "node 2".to_owned()] {
            assert_eq!(succeeds(&name), None, "{name}");
        }
    }
}
