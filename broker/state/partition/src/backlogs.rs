//! Counts the documents of MQTT backlogs, in topic partitions and in device partitions. `machine` calls it.
//!
//! These documents don't count toward `documents_max`, so they take no room from others. Their writer checks their own limit,
//! which is in bytes, against the counters.
//!
//! Invariant: the counters are a document that is written by the entry that changes them, so all replicas have the same.

use std::collections::BTreeSet;

use fleetline_devices::{DeviceCommand, DeviceReply, DeviceState, Op};
use fleetline_state::StateError;
use fleetline_topics::backlog::{BACKLOG_USAGE, BacklogUsage, is_backlog};

use crate::document_quota::{Documents, malformed};

/// The counters, as of the last applied command.
pub(crate) fn usage(devices: &DeviceState) -> Result<BacklogUsage, StateError> {
    let Some(row) = devices.document(BACKLOG_USAGE)? else { return Ok(BacklogUsage::default()) };
    BacklogUsage::decode(&row.value).ok_or_else(|| malformed("backlogs"))
}

/// The names of the documents of backlogs that a command changes. Such a command changes nothing else.
pub(crate) fn names(command: &DeviceCommand) -> BTreeSet<&str> {
    let items = command.op.iter().flat_map(Op::items).filter_map(|item| item.op.as_ref());
    let mut names = BTreeSet::new();
    for op in command.op.iter().chain(items) {
        if let Op::PutDocument(put) = op
            && is_backlog(&put.name)
        {
            names.insert(put.name.as_str());
        }
    }
    names
}

/// Applies a command that changes the documents with these [`names`].
pub(crate) fn apply(
    documents: &mut Documents<'_>,
    command: &DeviceCommand,
    names: &BTreeSet<&str>,
) -> Result<DeviceReply, StateError> {
    let stored = usage(documents.devices)?;
    let before: Vec<_> = names.iter().map(|name| documents.value(name)).collect::<Result<_, _>>()?;
    let reply = documents.with_limit(u64::MAX, |documents| documents.apply(command))?;
    let mut counted = stored;
    for (name, before) in names.iter().zip(before) {
        counted.count(name, before.as_deref(), documents.value(name)?.as_deref());
    }
    if counted != stored {
        documents.put_unlimited(BACKLOG_USAGE.to_owned(), Some(counted.encode()), 0)?;
    }
    Ok(reply)
}
