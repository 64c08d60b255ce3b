//! A device's link for receiving cloud-to-device messages, which the code calls commands.
//!
//! Not here: the link on which services send them (`cloud_to_device`).

use std::collections::{BTreeMap, VecDeque};

use fleetline_amqp::message::uuid_text;
use fleetline_amqp::{Engine, LinkId, PeerOutcome, Send, SentId};
use fleetline_devices::{CommandRow, Settle};

use super::{Device, Work, pop_and_free, remove_and_free};
use crate::address::DeviceNode;
use crate::links::feedback::settle_of;
use crate::outgoing::command_head;

/// The commands that the device has received, or receives next.
#[derive(Debug, Default)]
pub(super) struct Commands {
    /// Fetched and not sent.
    fetched: VecDeque<CommandRow>,
    /// The sequence number of each delivery that has no outcome yet.
    unsettled: BTreeMap<SentId, u64>,
}

impl Device {
    pub(crate) fn want_commands(&mut self) {
        let listens = self.receiver(DeviceNode::Commands).is_some();
        self.session.commands.want(listens);
    }

    pub(crate) fn is_fetching_commands(&self) -> bool {
        self.is_open && self.session.commands.is_expected()
    }

    /// The link for commands has ended. The next link gets its messages again, except those that are being settled. If the
    /// device may have crashed, the oldest unsettled message is abandoned, so that its delivery counts.
    pub(crate) fn release_commands(&mut self, may_be_crash: bool) {
        let Commands { fetched, unsettled } = *self.commands.take().unwrap_or_default();
        let oldest = unsettled.values().copied().min().filter(|_| may_be_crash);
        let others = unsettled.into_values().filter(|sequence| Some(*sequence) != oldest);
        self.session.commands.restart(fetched.into_iter().map(|row| row.sequence).chain(others));
        if let Some(sequence) = oldest {
            self.session.push(Work::Settle { request: None, sequence, settle: Settle::Abandon });
        }
    }

    /// Commands were fetched. Returns the unsettled deliveries whose commands have left the queue.
    pub(crate) fn on_commands(&mut self, rows: Vec<CommandRow>) -> Vec<SentId> {
        let ended = self.session.commands.take_ended(&rows);
        let mut obsolete = Vec::new();
        if let Some(commands) = &mut self.commands {
            commands.unsettled.retain(|sent, sequence| {
                let has_ended = ended.contains(sequence);
                obsolete.extend(has_ended.then_some(*sent));
                !has_ended
            });
        }
        let listens = self.receiver(DeviceNode::Commands).is_some();
        let rows = self.session.commands.take_new(rows, listens);
        if !rows.is_empty() {
            self.commands.get_or_insert_default().fetched.extend(rows);
        }
        obsolete
    }

    pub(super) fn next_command(&self) -> Option<&CommandRow> {
        self.commands.as_ref()?.fetched.front()
    }

    /// Sends the first fetched command. Returns whether it did.
    pub(super) fn send_command(&mut self, engine: &mut Engine, link: LinkId, tag: [u8; 16]) -> bool {
        let key = self.key();
        let module = if key.is_module() { "/modules/" } else { "" };
        let to = format!("/devices/{}{module}{}/messages/deviceBound", key.device, key.module);
        let Some(command) = self.next_command() else { return false };
        // .NET builds a GUID from the tag, with its first three groups in little-endian order. The difference does no harm,
        // because the lock token is never parsed.
        let lock_token = uuid_text(&tag);
        let mut head = Vec::new();
        command_head(&mut head, &to, command, &lock_token);
        let send = Send { tag: &tag, format: 0, settled: false, parts: &[&head, &command.body] };
        let Ok(sent) = engine.send(link, &send) else { return false };
        self.command_sent(sent);
        true
    }

    fn command_sent(&mut self, sent: SentId) {
        let Some(commands) = &mut self.commands else { return };
        if let Some(row) = pop_and_free(&mut commands.fetched) {
            commands.unsettled.insert(sent, row.sequence);
        }
    }

    /// Queues the settlement of a command after the device's outcome.
    pub(crate) fn on_outcome(&mut self, sent: SentId, outcome: &PeerOutcome, settled: bool) {
        let Some(commands) = &mut self.commands else { return };
        let Some(sequence) = remove_and_free(&mut commands.unsettled, &sent) else { return };
        let settle = match outcome {
            PeerOutcome::Modified { undeliverable_here: true, .. } => Settle::Reject,
            outcome => settle_of(outcome),
        };
        let request = (!settled).then_some(sent);
        self.session.push(Work::Settle { request, sequence, settle });
    }

    /// The leader has answered a settlement.
    pub(crate) fn on_settled(&mut self, sequence: u64, is_redelivered: bool) {
        self.session.commands.settled(sequence, is_redelivered);
        self.want_commands();
    }
}
