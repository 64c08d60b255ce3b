//! Reads of a partition's devices. Each reads the store as of the last round; a caller that needs a
//! linearizable answer waits for the group's read barrier first.

mod fleet;

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_state::{KeyKind, StateError, StateStore};
use fleetline_types::{GroupId, PartitionId};
use prost::Message;

use crate::apply::is_locked;
use crate::fence_numbers::{missed, next};
use crate::rows::{
    ActivityRow, CommandRow, DeviceHead, DeviceKey, DeviceRow, DocumentRow, EventRow, FenceRow, QueueRow,
    SessionRow, TwinRow,
};
use crate::state::{decode, scan_prefix};

pub use fleet::Assigned;

/// Events that are read at a time.
const OUTBOX_PAGE: usize = 32;

/// A page of rows, and the key at which the next page starts.
#[derive(Clone, Debug, PartialEq)]
pub struct Page<T> {
    /// The rows.
    pub rows: Vec<T>,
    /// Where the next page begins; `None` at the end.
    pub next: Option<Bytes>,
}

/// A session, a count of waiting commands and the time of the last message, by the key of an identity's row.
pub(crate) type PageDetails = BTreeMap<Bytes, (Option<SessionRow>, u32, u64)>;

/// Reads of one partition.
#[derive(Clone, Copy, Debug)]
pub struct DeviceQuery<'a> {
    pub(crate) store: &'a dyn StateStore,
    pub(crate) group: GroupId,
}

impl<'a> DeviceQuery<'a> {
    /// Reads of `partition` in `store`.
    pub fn new(store: &'a dyn StateStore, partition: PartitionId) -> DeviceQuery<'a> {
        DeviceQuery { store, group: GroupId::of_partition(partition) }
    }

    pub(crate) fn row<M: Message + Default>(
        &self,
        kind: KeyKind,
        key: &[u8],
    ) -> Result<Option<M>, StateError> {
        self.store.get(self.group, kind, key)?.map(|row| decode(kind, &row)).transpose()
    }

    /// The counters.
    pub fn head(&self) -> Result<DeviceHead, StateError> {
        Ok(self.row(KeyKind::DeviceHead, b"")?.unwrap_or_default())
    }

    /// An identity.
    pub fn device(&self, key: &DeviceKey) -> Result<Option<DeviceRow>, StateError> {
        self.row(KeyKind::Device, &key.row_key())
    }

    /// The version of an identity's status and credentials. For a module, it also covers those of its device.
    pub fn auth_version(&self, row: &DeviceRow) -> Result<u64, StateError> {
        if !row.key.is_module() {
            return Ok(row.auth_version);
        }
        let device = self.device(&DeviceKey::device(&row.key.device))?;
        Ok(device.map_or(row.auth_version, |device| device.auth_version.max(row.auth_version)))
    }

    /// A twin.
    pub fn twin(&self, key: &DeviceKey) -> Result<Option<TwinRow>, StateError> {
        self.row(KeyKind::Twin, &key.row_key())
    }

    /// A session.
    pub fn session(&self, key: &DeviceKey) -> Result<Option<SessionRow>, StateError> {
        self.row(KeyKind::Session, &key.row_key())
    }

    /// The stored time of an identity's last message, or 0.
    pub fn last_message_ms(&self, key: &DeviceKey) -> Result<u64, StateError> {
        let row: Option<ActivityRow> = self.row(KeyKind::Activity, &key.row_key())?;
        Ok(row.unwrap_or_default().message_ms)
    }

    /// The number of queued cloud-to-device messages.
    pub fn command_count(&self, key: &DeviceKey) -> Result<u32, StateError> {
        let queue: Option<QueueRow> = self.row(KeyKind::CommandQueue, &key.row_key())?;
        Ok(queue.unwrap_or_default().count)
    }

    /// The lowest sequence number that a cloud-to-device message for this identity can have. Messages with lower numbers were
    /// sent to a deleted identity of the same name, and must not be delivered. Below feature level 4, a deletion leaves them behind
    /// if a recovery has made the queue longer than its limit.
    pub fn first_own_command(&self, key: &DeviceKey) -> Result<u64, StateError> {
        Ok(self.device(key)?.and_then(|row| row.created_at()).unwrap_or(0))
    }

    /// The unlocked, unexpired cloud-to-device messages after `after`, oldest first.
    pub fn commands(
        &self,
        key: &DeviceKey,
        after: u64,
        now_ms: u64,
        limit: usize,
    ) -> Result<Vec<CommandRow>, StateError> {
        self.commands_where(key, after, limit, |row| !is_locked(row, now_ms) && row.expires_ms > now_ms)
    }

    pub(crate) fn commands_where(
        &self,
        key: &DeviceKey,
        after: u64,
        limit: usize,
        is_wanted: impl Fn(&CommandRow) -> bool,
    ) -> Result<Vec<CommandRow>, StateError> {
        let from = key.numbered(after.saturating_add(1).max(self.first_own_command(key)?));
        let prefix = key.numbered_prefix();
        // Some messages may be locked or expired.
        let most = limit.saturating_add(64);
        let rows = scan_prefix(self.store, self.group, KeyKind::Command, &from, &prefix, most)?;
        let mut commands = Vec::new();
        for (_, row) in rows {
            if commands.len() == limit {
                break;
            }
            let row: CommandRow = decode(KeyKind::Command, &row)?;
            if is_wanted(&row) {
                commands.push(row);
            }
        }
        Ok(commands)
    }

    /// Identities from `from` on, devices and modules in order of their keys.
    pub fn devices(&self, from: &[u8], limit: usize) -> Result<Page<DeviceRow>, StateError> {
        self.page(KeyKind::Device, from, limit)
    }

    /// The modules of a device.
    pub fn modules(&self, device: &str) -> Result<Vec<DeviceRow>, StateError> {
        let prefix = [device.as_bytes(), &[0]].concat();
        let most = crate::level_limits::MODULES_MAX + 8;
        let rows = scan_prefix(self.store, self.group, KeyKind::Device, &prefix, &prefix, most)?;
        rows.into_iter().map(|(_, row)| decode(KeyKind::Device, &row)).collect()
    }

    /// The fences after `after`, oldest first. Returns `None` if some of them are no longer listed.
    pub fn fences(&self, after: u32, limit: usize) -> Result<Option<Vec<FenceRow>>, StateError> {
        let DeviceHead { fence: last, fence_oldest: oldest, .. } = self.head()?;
        let count = missed(after, last);
        if count == 0 {
            return Ok(Some(Vec::new()));
        }
        if count > missed(oldest, last) + 1 {
            return Ok(None);
        }
        let first = next(after);
        let scan = |from: u32, to: &[u8], limit| {
            self.store.scan_to(self.group, KeyKind::FenceLog, &from.to_be_bytes(), to, limit)
        };
        let end = [&last.to_be_bytes()[..], &[0]].concat();
        let highest = [u8::MAX; 5];
        let mut rows = scan(first, if first <= last { &end[..] } else { &highest }, limit)?;
        if first > last && rows.len() < limit {
            // The fence numbers have wrapped around.
            rows.extend(scan(0, &end, limit - rows.len())?);
        }
        let decoded = rows.into_iter().map(|(_, row)| decode(KeyKind::FenceLog, &row));
        decoded.collect::<Result<Vec<_>, _>>().map(Some)
    }

    /// The connected sessions from `from` on.
    pub fn connected(&self, from: &[u8], limit: usize) -> Result<Page<(DeviceKey, SessionRow)>, StateError> {
        let rows = self.store.scan(self.group, KeyKind::Session, from, limit)?;
        let next = (rows.len() == limit).then(|| rows.last().map(|(key, _)| after(key))).flatten();
        let mut sessions = Vec::new();
        for (key, row) in rows {
            let row: SessionRow = decode(KeyKind::Session, &row)?;
            if let (true, Some(key)) = (row.connected, DeviceKey::from_row_key(&key)) {
                sessions.push((key, row));
            }
        }
        Ok(Page { rows: sessions, next })
    }

    /// The sessions, counts of waiting commands and message times of all identities from `first` to `last`, by the keys of their rows:
    /// one pass for each kind instead of a look-up for every identity.
    pub(crate) fn page_details(&self, first: &[u8], last: &[u8]) -> Result<PageDetails, StateError> {
        let end = [last, &[0]].concat();
        let rows = |kind| self.store.scan_to(self.group, kind, first, &end, usize::MAX);
        let mut page_details = PageDetails::new();
        for (key, row) in rows(KeyKind::Session)? {
            page_details.entry(key).or_default().0 = Some(decode(KeyKind::Session, &row)?);
        }
        for (key, row) in rows(KeyKind::CommandQueue)? {
            let queue: QueueRow = decode(KeyKind::CommandQueue, &row)?;
            page_details.entry(key).or_default().1 = queue.count;
        }
        for (key, row) in rows(KeyKind::Activity)? {
            let activity: ActivityRow = decode(KeyKind::Activity, &row)?;
            page_details.entry(key).or_default().2 = activity.message_ms;
        }
        Ok(page_details)
    }

    /// At most `limit` message queues from `from` on, each with its earliest expiry time.
    pub fn queues(&self, from: &[u8], limit: usize) -> Result<Page<(DeviceKey, u64)>, StateError> {
        let rows = self.store.scan(self.group, KeyKind::CommandQueue, from, limit)?;
        let next = (rows.len() == limit).then(|| rows.last().map(|(key, _)| after(key))).flatten();
        let mut queues = Vec::with_capacity(rows.len());
        for (key, row) in rows {
            let row: QueueRow = decode(KeyKind::CommandQueue, &row)?;
            queues.extend(DeviceKey::from_row_key(&key).map(|key| (key, row.next_expiry_ms)));
        }
        Ok(Page { rows: queues, next })
    }

    /// Events that wait to become records, oldest first, and the number of the first.
    pub fn outbox(&self, limit: usize) -> Result<(u64, Vec<EventRow>), StateError> {
        self.outbox_up_to(limit, usize::MAX)
    }

    /// The same, until they have about `max_bytes`: the event of a large twin has megabytes.
    pub fn outbox_up_to(&self, limit: usize, max_bytes: usize) -> Result<(u64, Vec<EventRow>), StateError> {
        let done = self.head()?.outbox_done;
        let mut from = Bytes::copy_from_slice(&done.to_be_bytes());
        let mut bytes = 0;
        let mut first = done;
        let mut events = Vec::new();
        while events.len() < limit && bytes < max_bytes {
            let page = (limit - events.len()).min(OUTBOX_PAGE);
            let rows = self.store.scan(self.group, KeyKind::Outbox, &from, page)?;
            let is_last = rows.len() < page;
            // A round may have ended since the head was read, so the first row determines the start.
            if let (true, Some((key, _))) = (events.is_empty(), rows.first()) {
                first = key.as_ref().try_into().map_or(done, u64::from_be_bytes);
            }
            for (key, row) in rows {
                from = after(&key);
                bytes += row.len();
                events.push(decode(KeyKind::Outbox, &row)?);
            }
            if is_last {
                break;
            }
        }
        Ok((first, events))
    }

    /// A document.
    pub fn document(&self, name: &str) -> Result<Option<DocumentRow>, StateError> {
        self.row(KeyKind::Document, name.as_bytes())
    }

    /// Documents whose name begins with `prefix`, from the name `from` on, at most `limit`.
    pub fn documents(
        &self,
        prefix: &str,
        from: &str,
        limit: usize,
    ) -> Result<Vec<(String, DocumentRow)>, StateError> {
        let from = from.max(prefix).as_bytes();
        let prefix = prefix.as_bytes();
        let rows = scan_prefix(self.store, self.group, KeyKind::Document, from, prefix, limit)?;
        let decoded = rows.into_iter().map(|(key, row)| {
            Ok((String::from_utf8_lossy(&key).into_owned(), decode(KeyKind::Document, &row)?))
        });
        decoded.collect()
    }

    fn page<M: Message + Default>(
        &self,
        kind: KeyKind,
        from: &[u8],
        limit: usize,
    ) -> Result<Page<M>, StateError> {
        let rows = self.store.scan(self.group, kind, from, limit)?;
        let next = (rows.len() == limit).then(|| rows.last().map(|(key, _)| after(key))).flatten();
        let decoded = rows.into_iter().map(|(_, row)| decode(kind, &row));
        Ok(Page { rows: decoded.collect::<Result<_, _>>()?, next })
    }
}

/// The first key after this key.
pub(crate) fn after(key: &Bytes) -> Bytes {
    [key.as_ref(), &[0]].concat().into()
}
