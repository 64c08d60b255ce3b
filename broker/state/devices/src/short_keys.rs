//! Keeps new symmetric keys that are too short out of a partition's log.
//!
//! The leader calls this before it proposes a command, so the rule covers every source of identities. Apply doesn't check it,
//! because the logs of earlier releases contain short keys.
//!
//! Invariants:
//! 1. An identity may keep or swap the short keys that it already has.
//! 2. `PutDevice::allows_short_keys` never reaches the log, where a replica of an earlier release would refuse it.

use fleetline_iothub::sas::{KEY_BYTES_MIN, is_short_key};
use fleetline_state::StateError;

use crate::command::{Bulk, DeviceCommand, DeviceReply, GuardedBulk, Op};
use crate::error::DeviceError;
use crate::query::DeviceQuery;
use crate::rows::{AuthKind, AuthRow};

impl AuthRow {
    /// The symmetric keys that are shorter than the minimum for new keys.
    pub fn short_keys(&self) -> impl Iterator<Item = &str> {
        let is_used = self.kind == AuthKind::Sas as i32;
        let keys = [self.primary_key.as_str(), self.secondary_key.as_str()];
        keys.into_iter().filter(move |key| is_used && is_short_key(key))
    }

    /// Checks the length of the keys that `stored` doesn't have.
    ///
    /// # Errors
    /// A new key is too short.
    pub fn check_new_keys(&self, stored: &AuthRow) -> Result<(), DeviceError> {
        if self.short_keys().all(|key| stored.short_keys().any(|old| old.trim() == key.trim())) {
            return Ok(());
        }
        Err(DeviceError::invalid(format!(
            "a new key must have at least {KEY_BYTES_MIN} bytes: generate one with `openssl rand -base64 32`, or omit it. \
             `fleetline device import --allow-short-keys` accepts it, and so does an import or a bulk request with allowShortKeys"
        )))
    }
}

/// The changes of a command that would store a new short key, each with its position in the bulk.
#[derive(Debug, Default)]
pub struct ShortKeys(Vec<(usize, DeviceError)>);

impl ShortKeys {
    /// Finds the changes. It reads only the identities for which the command has a short key.
    ///
    /// # Errors
    /// A row can't be read.
    pub fn find(command: &DeviceCommand, query: DeviceQuery<'_>) -> Result<ShortKeys, StateError> {
        let mut found = Vec::new();
        let Some(op) = &command.op else { return Ok(ShortKeys(found)) };
        let items =
            op.items().iter().enumerate().filter_map(|(index, item)| Some((index, item.op.as_ref()?)));
        for (index, op) in std::iter::once((0, op)).chain(items) {
            let put = match op {
                Op::PutDevice(put) => put,
                Op::ImportDevice(import) => &import.put,
                _ => continue,
            };
            if !put.allows_short_keys && put.spec.auth.short_keys().next().is_some() {
                let stored = query.device(&put.key)?.unwrap_or_default().spec.auth;
                found.extend(put.spec.auth.check_new_keys(&stored).err().map(|error| (index, error)));
            }
        }
        Ok(ShortKeys(found))
    }

    /// Whether the command can be proposed as it is.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes the changes from a bulk, whose other changes still take effect. It also clears `allows_short_keys`.
    ///
    /// # Errors
    /// The whole command is refused, because it is no bulk or the change is its guard.
    pub fn remove_from(&self, command: &mut DeviceCommand) -> Result<(), DeviceError> {
        command.op.iter_mut().for_each(clear_override);
        let Some((first, error)) = self.0.first() else { return Ok(()) };
        let ops = match &mut command.op {
            Some(Op::Bulk(Bulk { ops })) => ops,
            Some(Op::GuardedBulk(GuardedBulk { ops, .. })) if *first > 0 => ops,
            _ => return Err(error.clone()),
        };
        for (index, _) in self.0.iter().rev() {
            ops.remove(*index);
        }
        Ok(())
    }

    /// Adds the refusals of the removed changes to the reply to the remaining changes.
    pub fn add_refusals(self, mut reply: DeviceReply) -> DeviceReply {
        if reply.error.is_none() {
            for (index, error) in self.0 {
                reply.replies.insert(index.min(reply.replies.len()), error.reply());
            }
        }
        reply
    }
}

fn clear_override(op: &mut Op) {
    match op {
        Op::PutDevice(put) => put.allows_short_keys = false,
        Op::ImportDevice(import) => import.put.allows_short_keys = false,
        Op::Bulk(Bulk { ops }) | Op::GuardedBulk(GuardedBulk { ops, .. }) => {
            ops.iter_mut().filter_map(|item| item.op.as_mut()).for_each(clear_override);
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{ImportDevice, PutDevice};

    #[test]
    fn the_override_does_not_reach_the_log() {
        let ops = |allows_short_keys| {
            let put = PutDevice { allows_short_keys, ..PutDevice::default() };
            let import =
                Op::ImportDevice(Box::new(ImportDevice { put: put.clone(), ..ImportDevice::default() }));
            let put = Op::PutDevice(put);
            [Op::bulk([put.clone()]), Op::GuardedBulk(GuardedBulk::new(put.clone(), [import])), put]
        };
        for (given, stored) in ops(true).into_iter().zip(ops(false)) {
            let mut command = DeviceCommand::new(given);
            ShortKeys::default().remove_from(&mut command).unwrap();
            assert_eq!(command.encode_entry(), DeviceCommand::new(stored).encode_entry());
        }
    }
}
