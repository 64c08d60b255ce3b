//! The hub's own readers, as their services declare them.
//!
//! Retention by time waits for these readers ([`holds`](crate::holds)), and the records that they miss are stored as
//! [`losses`](crate::losses).

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;
use fleetline_hub::stream::HubError;
use fleetline_types::{Offset, PartitionId};
use serde_json::Value;

use crate::cursor::Start;
use crate::discards::{Amount, Discards};

/// A feature that reads partitions on behalf of the hub.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ReaderKind {
    /// An endpoint of routes.
    Endpoint,
    /// A function with a stream trigger. Its name is `APP/FUNCTION`.
    Function,
    /// A workflow with a trigger on records. Its name is `APP/WORKFLOW`.
    Workflow,
    /// An MQTT bridge that exports messages.
    Bridge,
    /// All alarm rules together. This reader has no name.
    AlarmRules,
    /// The copying of MQTT messages into event hubs. This reader has no name.
    TopicStreams,
}

impl ReaderKind {
    /// The start of the IDs of such readers. It is stored, so it never changes.
    pub const fn label(self) -> &'static str {
        match self {
            ReaderKind::Endpoint => "endpoint",
            ReaderKind::Function => "function",
            ReaderKind::Workflow => "workflow",
            ReaderKind::Bridge => "bridge",
            ReaderKind::AlarmRules => "alarm-rules",
            ReaderKind::TopicStreams => "topic-streams",
        }
    }
}

/// Identifies a reader in all partitions. Its text is `KIND:NAME`, or only the kind if the name is empty.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReaderId {
    /// Its kind.
    pub kind: ReaderKind,
    /// Its name among the readers of that kind.
    pub name: String,
}

impl ReaderId {
    /// The reader of this kind with this name.
    pub fn new(kind: ReaderKind, name: &str) -> ReaderId {
        ReaderId { kind, name: name.to_owned() }
    }
}

impl fmt::Display for ReaderId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name.as_str() {
            "" => out.write_str(self.kind.label()),
            name => write!(out, "{}:{name}", self.kind.label()),
        }
    }
}

/// A reader in one partition. Its position is its checkpoint, or else `stored`, or else `start`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reader {
    /// As in [`ReaderId`].
    pub name: String,
    /// The consumer groups that may have its checkpoint. The first checkpoint that exists counts.
    pub groups: Vec<String>,
    /// A position that it stores in a document.
    pub stored: Option<Offset>,
    /// Where it would begin without a stored position.
    pub start: Start,
    /// Its position in memory, if this node knows it. This keeps a reader that rarely saves from being reported, but releases
    /// no records.
    pub processed: Option<Offset>,
    /// The first record before its position that it still has to deliver. The reader must store this offset before its checkpoint
    /// passes the record.
    pub earlier: Option<Offset>,
    /// To process a record, it also reads the records of this time span before it.
    pub lookback: Duration,
}

impl Reader {
    /// A reader without a stored position.
    pub fn new(name: impl Into<String>, start: Start) -> Reader {
        Reader {
            name: name.into(),
            groups: Vec::new(),
            stored: None,
            start,
            processed: None,
            earlier: None,
            lookback: Duration::ZERO,
        }
    }
}

/// The replacement of a hub setting's value.
#[derive(Clone, Copy)]
pub struct SettingChange<'a> {
    /// The setting's stored name.
    pub name: &'a str,
    /// Its current value.
    pub before: &'a Value,
    /// Its new value.
    pub after: &'a Value,
}

impl<'a> SettingChange<'a> {
    /// The entries that the change removes from the object at this JSON pointer. A renamed entry counts as removed.
    pub fn removed(self, pointer: &str) -> Vec<(&'a str, &'a Value)> {
        let kept = self.after.pointer(pointer);
        let entries = self.before.pointer(pointer).and_then(Value::as_object).into_iter().flatten();
        let removed = entries.filter(|(name, _)| kept.and_then(|kept| kept.get(name.as_str())).is_none());
        removed.map(|(name, value)| (name.as_str(), value)).collect()
    }
}

/// The readers of one kind. A service returns them from [`Service::readers`](crate::Service::readers).
#[async_trait]
pub trait Readers: Send + Sync + 'static {
    /// Their kind.
    fn kind(&self) -> ReaderKind;

    /// The readers that exist and read this partition, whether they run or not. The partition's leader calls this regularly,
    /// even if the service hasn't started. It must not wake an idle partition, so it reads documents unconfirmed.
    ///
    /// # Errors
    /// The readers aren't known now. No record of the partition expires meanwhile.
    async fn of_partition(&self, partition: PartitionId) -> Result<Vec<Reader>, HubError>;

    /// The waiting messages and dead letters that these readers would lose by a change of any hub setting.
    async fn discarded_by(&self, _change: SettingChange<'_>) -> Discards {
        Discards::default()
    }

    /// The messages that their service stores in a partition apart from its log, such as dead letters.
    ///
    /// # Errors
    /// The partition doesn't answer.
    async fn parked_in(&self, _partition: PartitionId) -> Result<Amount, HubError> {
        Ok(Amount::default())
    }
}
