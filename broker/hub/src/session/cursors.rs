//! A session's delivery positions in its commands and in the changes of its desired properties.

use std::collections::BTreeSet;

use fleetline_devices::level_limits::QUEUE_MAX;
use fleetline_devices::{CommandRow, DesiredChange, SessionOpened};
use fleetline_twins::PropertyNames;
use serde_json::Value;

use super::TwinAnswer;

/// The most new commands that one fetch asks for.
const FETCH_MAX: usize = 16;

/// Tracks the commands in flight to a device, and where the next fetch starts.
///
/// A command is held from its fetch until the leader has answered its settlement. A held command is never delivered
/// twice, wherever the next fetch starts. A command that ends in another way is held until a fetch shows that it is gone.
#[derive(Debug, Default)]
pub struct CommandCursor {
    /// The next fetch starts after this sequence number.
    after: u64,
    held: BTreeSet<u64>,
    wanted: bool,
    looking: bool,
    /// The fetch in flight was for a receiver that has detached.
    void: bool,
}

impl CommandCursor {
    /// The default limit of unsettled messages. It exceeds a full queue and one more fetch, so the commands that a device
    /// leaves unsettled never keep a new command from it.
    pub const WINDOW: usize = 80;

    /// Notes that there may be new commands. `listens` says whether the device is subscribed to them.
    pub fn want(&mut self, listens: bool) {
        self.wanted = listens;
    }

    /// Whether a fetch is in flight or due.
    pub fn is_expected(&self) -> bool {
        self.looking || self.wanted
    }

    /// The number of held commands.
    pub fn held(&self) -> usize {
        self.held.len()
    }

    /// Starts a fetch. Returns its position, and the number of rows that yields `room` new commands.
    pub(super) fn look(&mut self, room: usize) -> Option<(u64, usize)> {
        if !self.wanted || self.looking || room == 0 {
            return None;
        }
        self.wanted = false;
        self.looking = true;
        if self.held.len() > QUEUE_MAX as usize {
            // Some held commands have expired or were purged. A fetch of the whole queue shows which.
            self.after = 0;
        }
        let in_front = self.held.range(self.after.saturating_add(1)..).count();
        Some((self.after, room.min(FETCH_MAX) + in_front))
    }

    /// Releases the held commands that the fetch of `rows` has passed without finding them, and returns them. Call it before
    /// [`CommandCursor::take_new`].
    pub fn take_ended(&mut self, rows: &[CommandRow]) -> Vec<u64> {
        let Some(last) = rows.last().filter(|_| !self.void) else { return Vec::new() };
        let is_gone = |held: &u64| *held > self.after && rows.iter().all(|row| row.sequence != *held);
        let ended: Vec<u64> = self.held.range(..last.sequence).copied().filter(is_gone).collect();
        for sequence in &ended {
            self.held.remove(sequence);
        }
        ended
    }

    /// Ends a fetch. Returns the rows that aren't held yet, and holds them. Returns none if the device has
    /// unsubscribed.
    pub fn take_new(&mut self, mut rows: Vec<CommandRow>, listens: bool) -> Vec<CommandRow> {
        self.looking = false;
        if std::mem::take(&mut self.void) || !listens {
            return Vec::new();
        }
        rows.retain(|row| {
            self.after = self.after.max(row.sequence);
            self.held.insert(row.sequence)
        });
        // There may be more.
        self.wanted |= !rows.is_empty();
        rows
    }

    /// The leader has answered a settlement. The command can come again if the device released it, or settled it too
    /// late.
    pub fn settled(&mut self, sequence: u64, comes_again: bool) {
        self.held.remove(&sequence);
        if comes_again {
            self.after = self.after.min(sequence.saturating_sub(1));
        }
    }

    /// The device's receiver has detached. The next receiver gets the `unsettled` commands again, but not those whose
    /// settlement is in flight.
    pub fn restart(&mut self, unsettled: impl IntoIterator<Item = u64>) {
        for sequence in unsettled {
            self.held.remove(&sequence);
        }
        self.after = 0;
        self.void = self.looking;
    }
}

/// The last version of the desired properties that a device knows, and the names of the properties in that version.
///
/// The leader keeps only a few changes. With the names, the session can still tell a device what to remove after any
/// number of changes (P37).
#[derive(Debug, Default)]
pub struct DesiredCursor {
    /// Changes up to this version were delivered, or are part of the twin that the device has read.
    delivered: u64,
    wanted: bool,
    /// The device has read its twin or is subscribed, so it relies on receiving every later change.
    counts_on_it: bool,
    /// The names in the version `delivered`.
    names: PropertyNames,
    /// The version and the names of the last twin that the device has read, while that version is above `delivered`.
    read_ahead: Option<Box<(u64, PropertyNames)>>,
}

impl DesiredCursor {
    /// The session has opened at this version of the desired properties. `listens` says whether it resumes a
    /// subscription to them.
    pub fn opened(&mut self, version: u64, listens: bool) {
        self.delivered = version;
        self.counts_on_it = listens;
    }

    /// Like [`DesiredCursor::opened`], and also notes the names of the properties.
    pub fn start(&mut self, opened: &SessionOpened, listens: bool) {
        self.opened(opened.desired_version, listens);
        self.names = PropertyNames::from_text(&opened.desired_names);
    }

    /// Notes that there may be new changes, or that the device has subscribed.
    pub fn want(&mut self) {
        self.wanted = true;
    }

    /// Starts a fetch after the last version that the device knows.
    pub(super) fn look(&mut self) -> Option<u64> {
        std::mem::take(&mut self.wanted).then_some(self.delivered)
    }

    /// The device has read its twin. If it isn't subscribed yet, it skips the changes up to this version. A subscribed
    /// device still gets each of them once.
    pub fn read(&mut self, version: u64, listens: bool) {
        self.counts_on_it = true;
        if !listens {
            self.delivered = self.delivered.max(version);
        }
    }

    /// The device gets this response. If it holds the twin, this is like [`DesiredCursor::read`], and also notes the names
    /// of the properties.
    pub fn answered(&mut self, answer: &TwinAnswer, listens: bool) {
        let Some(version) = answer.desired else { return };
        self.read(version, listens);
        let twin: Value = serde_json::from_str(&answer.body).unwrap_or_default();
        let names = twin["desired"].as_object().map(PropertyNames::of).unwrap_or_default();
        self.read_ahead = Some(Box::new((version, names)));
        self.pass_read();
    }

    /// Forgets the twin that the device has read, once delivery has reached its version.
    fn pass_read(&mut self) {
        let delivered = self.delivered;
        if let Some(read) = self.read_ahead.take_if(|read| read.0 <= delivered)
            && read.0 == delivered
        {
            self.names = read.1;
        }
    }

    /// A fetch has returned all changes.
    pub fn looked(&mut self) {
        self.counts_on_it = true;
    }

    /// The JSON text of a change with its version. Returns `None` if the device already knows the change.
    ///
    /// A change that skips versions must hold the whole document. Its text gets a null for each other property that the
    /// device may have.
    pub fn text_of(&mut self, change: &DesiredChange) -> Option<String> {
        if change.version <= self.delivered {
            return None;
        }
        let skips_versions = change.version - self.delivered > 1;
        self.delivered = change.version;
        let Ok(Value::Object(mut patch)) = serde_json::from_slice(&change.patch) else { return None };
        if skips_versions {
            self.names.add_removals_to(&mut patch);
            if let Some(read) = &self.read_ahead {
                read.1.add_removals_to(&mut patch);
            }
        }
        self.names.merge(&patch);
        self.pass_read();
        Some(super::with_version_last(patch, change.version))
    }

    /// Some changes can't be delivered. Returns `true` if the device relies on them and must read its twin
    /// again. Otherwise delivery continues from `version`.
    #[must_use]
    pub fn forgotten(&mut self, version: u64) -> bool {
        self.delivered = self.delivered.max(version);
        self.counts_on_it
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(sequences: &[u64]) -> Vec<CommandRow> {
        sequences.iter().map(|sequence| CommandRow { sequence: *sequence, ..CommandRow::default() }).collect()
    }

    fn new(cursor: &mut CommandCursor, found: &[u64]) -> Vec<u64> {
        cursor.take_new(rows(found), true).iter().map(|row| row.sequence).collect()
    }

    /// Each command is delivered once, however often it is fetched. A released command comes again, even if later
    /// commands are held.
    #[test]
    fn commands() {
        let mut cursor = CommandCursor::default();
        assert_eq!(cursor.look(3), None, "nobody wants any");
        cursor.want(true);
        assert_eq!(cursor.look(0), None, "there is no room");
        assert_eq!(cursor.look(3), Some((0, 3)));
        cursor.want(true);
        assert_eq!(cursor.look(3), None, "one look at a time");
        assert_eq!(new(&mut cursor, &[10, 20, 30]), [10, 20, 30]);
        assert_eq!((cursor.look(1), cursor.held()), (Some((30, 1)), 3));
        assert_eq!(new(&mut cursor, &[]), [0; 0]);
        assert!(!cursor.is_expected());
        cursor.settled(20, true);
        cursor.settled(10, false);
        cursor.want(true);
        // After 19 come 20, which may be delivered again, and 30, which is held.
        assert_eq!(cursor.look(1), Some((19, 2)));
        assert_eq!(new(&mut cursor, &[20, 30]), [20]);
        assert_eq!(cursor.look(5), Some((30, 5)));
    }

    /// A new receiver gets the unsettled commands of the previous receiver, and nothing from a fetch that started
    /// earlier.
    #[test]
    fn commands_of_the_next_receiver() {
        let mut cursor = CommandCursor::default();
        cursor.want(true);
        cursor.look(3);
        assert_eq!(new(&mut cursor, &[1, 2, 3]), [1, 2, 3]);
        assert_eq!(cursor.look(3), Some((3, 3)));
        // 2 is being settled.
        cursor.restart([1, 3]);
        cursor.want(true);
        assert_eq!(new(&mut cursor, &[4]), [0; 0]);
        assert_eq!(cursor.look(3), Some((0, 4)));
        assert_eq!(new(&mut cursor, &[1, 2, 3, 4]), [1, 3, 4]);
        // A device that isn't subscribed when commands arrive gets them later.
        assert_eq!(cursor.look(3), Some((4, 3)));
        assert!(cursor.take_new(rows(&[5]), false).is_empty());
        cursor.want(true);
        assert_eq!(cursor.look(3), Some((4, 3)));
    }

    /// One early command stays in the queue, and all others are purged without being settled.
    #[test]
    fn ended_commands_never_fill_the_window() {
        let mut cursor = CommandCursor::default();
        let mut ended = Vec::new();
        for sequence in 1..=200 {
            cursor.want(true);
            let (after, _) = cursor.look(CommandCursor::WINDOW - cursor.held()).unwrap();
            let found = if after == 0 && sequence > 1 { vec![1, sequence] } else { vec![sequence] };
            ended.extend(cursor.take_ended(&rows(&found)));
            assert_eq!(new(&mut cursor, &found), [sequence]);
        }
        assert_eq!(ended, (2..=151).collect::<Vec<u64>>());
        assert_eq!(cursor.held(), 50);
    }

    fn change(version: u64) -> DesiredChange {
        DesiredChange { version, patch: bytes::Bytes::from_static(b"{\"a\":1}") }
    }

    /// Each change comes once. A device that reads its twin before it subscribes gets exactly the later changes.
    #[test]
    fn desired_changes() {
        let mut cursor = DesiredCursor::default();
        cursor.opened(3, false);
        cursor.read(5, false);
        cursor.want();
        assert_eq!((cursor.look(), cursor.look()), (Some(5), None));
        assert_eq!(cursor.text_of(&change(5)), None);
        assert_eq!(cursor.text_of(&change(6)).as_deref(), Some("{\"a\":1,\"$version\":6}"));
        assert_eq!(cursor.text_of(&change(6)), None);
        // Reading the twin while subscribed skips no change.
        cursor.read(8, true);
        assert!(cursor.text_of(&change(7)).is_some());
    }

    /// Lost changes matter only to a device that relies on them.
    #[test]
    fn forgotten_changes() {
        let mut cursor = DesiredCursor::default();
        cursor.opened(3, false);
        assert!(!cursor.forgotten(40), "it has read nothing and was told nothing");
        assert_eq!(cursor.text_of(&change(40)), None);
        cursor.looked();
        assert!(cursor.forgotten(80));
        let mut reader = DesiredCursor::default();
        reader.read(1, false);
        assert!(reader.forgotten(40));
        let mut listener = DesiredCursor::default();
        listener.opened(1, true);
        assert!(listener.forgotten(40));
    }
}
