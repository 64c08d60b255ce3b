//! The catalog of named streams: their names, partitions and retention.
//!
//! The control group stores the catalog as the internal hub setting [`CATALOG_SETTING`]:
//!
//! ```text
//! catalog = version u8 = 1 | next number u32 | streams, by number
//!         | version u8 = 2 | next number u32 | count u16 | origins, by number | streams, by number
//! origin  = first number u32 | time u64
//! stream  = number u32 | partitions u8 | keep all u8 | time u64 | bytes u64 | name length u8 | name
//! ```
//!
//! Integers are little-endian. A time or size of 0 means the hub's retention. Version 2 is written only with origins,
//! which need feature level 4. If a stream has configs, they precede the catalog (`configs`).
//!
//! Invariants:
//! 1. A number is never reused. So a number below the next number that the catalog doesn't list belongs to a deleted stream.
//!    A restore and a recovery lose the newest numbers, so they continue at [`number_after_loss`].
//!    Two restores of the same data can still choose the same numbers, but not the same [origin](StreamCatalog::origin_of).
//! 2. The name, the partition count and the origin of a stream never change.
//!
//! Not here: names that other features reserve, and storing a change (`broker/hub`).

use std::fmt;

use crate::{Feature, MemberId, PartitionId, TimestampMs};

mod compaction;
mod configs;
#[cfg(test)]
mod tests;

pub use self::compaction::Compaction;
pub use self::configs::StreamConfigs;

/// The hub setting that holds the catalog.
pub const CATALOG_SETTING: &str = "named-streams";

/// The maximum number of partitions of a named stream.
pub const STREAM_PARTITIONS_MAX: u32 = PartitionId::IDS_PER_STREAM;
/// The number of partitions of a named stream, unless its creator chooses another.
pub const STREAM_PARTITIONS_DEFAULT: u32 = 4;
/// The maximum number of partitions of all named streams together.
pub const HUB_PARTITIONS_MAX: u32 = 512;
/// The maximum length of a stream's name.
pub const NAME_BYTES_MAX: usize = 249;
/// The longest retention time: 100 years.
pub const RETENTION_MS_MAX: u64 = 100 * 365 * 24 * 60 * 60 * 1000;
/// The largest retention size of a partition: 1 PiB.
pub const RETENTION_BYTES_MAX: u64 = 1 << 50;

/// The shortest retention time.
pub const RETENTION_MS_MIN: u64 = 1000;
/// The smallest retention size of a partition.
pub const RETENTION_BYTES_MIN: u64 = 1 << 20;

/// The config that marks a stream whose size was set by the upgrade, and not by its owner.
const ADOPTED_SIZE: &str = "fleetline.adopted.size";
/// Stream numbers end here, so that partition ids and group ids fit into 31 bits.
const NUMBERS_END: u32 = 1 << 24;
/// How fast the clock advances through a cycle of [`number_after_loss`]. It exceeds the rate at which a hub creates streams.
const NUMBERS_PER_SECOND: u64 = 64;
/// The length of that cycle, which the clock passes in 68 minutes.
const CYCLE_MAX: u32 = 1 << 18;
const VERSION: u8 = 1;
const VERSION_WITH_ORIGINS: u8 = 2;
const GROUP_PREFIX: &str = "$stream/";
const START_MARKER_PREFIX: &str = "$start/";

/// Why the catalog can't be changed. Each text is a complete explanation.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StreamError {
    /// The name is malformed or reserved.
    InvalidName(String),
    /// The number of partitions is out of range.
    InvalidPartitions(String),
    /// The retention is out of range.
    InvalidRetention(String),
    /// A Kafka topic config is unknown, or its value is invalid.
    InvalidConfig(String),
    /// A stream has this name.
    Exists(String),
    /// No stream has this name.
    NotFound(String),
    /// The hub has no room for the stream.
    Limit(String),
}

impl StreamError {
    /// The error for a stream that doesn't exist.
    pub fn not_found(name: &str) -> StreamError {
        StreamError::NotFound(format!("there is no stream {name:?}"))
    }
}

impl fmt::Display for StreamError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (StreamError::InvalidName(text)
        | StreamError::InvalidPartitions(text)
        | StreamError::InvalidRetention(text)
        | StreamError::InvalidConfig(text)
        | StreamError::Exists(text)
        | StreamError::NotFound(text)
        | StreamError::Limit(text)) = self;
        f.write_str(text)
    }
}

impl std::error::Error for StreamError {}

/// How long a named stream keeps its records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamRetention {
    /// Milliseconds. `None` means the hub's retention time.
    pub time_ms: Option<u64>,
    /// Bytes per partition. `None` means the hub's retention size.
    pub bytes: Option<u64>,
    /// No record is deleted for its age or the stream's size. A partition refuses appends once it has reached `bytes`.
    pub keep_all: bool,
}

impl StreamRetention {
    /// Whether the owner has asked for a time, but not for a size.
    pub fn has_only_time(self) -> bool {
        self.time_ms.is_some() && self.bytes.is_none() && !self.keep_all
    }

    /// Whether a partition at its size refuses appends instead of deleting records, in a hub at this feature level.
    pub fn refuses_when_full(self, level: u32) -> bool {
        self.keep_all || (self.has_only_time() && Feature::RetentionSetting.is_enabled_at(level))
    }

    /// Checks that both limits are in their ranges.
    ///
    /// # Errors
    /// [`StreamError::InvalidRetention`].
    pub fn check(self) -> Result<(), StreamError> {
        let limits = [
            (self.time_ms, RETENTION_MS_MIN..=RETENTION_MS_MAX, "ms", "1 second to 100 years"),
            (self.bytes, RETENTION_BYTES_MIN..=RETENTION_BYTES_MAX, "bytes", "1 MiB to 1 PiB per partition"),
        ];
        for (value, range, unit, allowed) in limits {
            if let Some(value) = value.filter(|value| !range.contains(value)) {
                let text = format!("a retention of {value} {unit} is not possible: choose {allowed}");
                return Err(StreamError::InvalidRetention(text));
            }
        }
        Ok(())
    }
}

/// A named stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedStream {
    /// Its number, which determines the ids of its partitions.
    pub number: u32,
    /// Its name, as its creator spelled it.
    pub name: String,
    /// The number of its partitions.
    pub partitions: u32,
    /// Its retention.
    pub retention: StreamRetention,
}

impl NamedStream {
    /// The partition with this index, if the stream has it.
    pub fn partition(&self, index: u32) -> Option<PartitionId> {
        (index < self.partitions).then(|| PartitionId::of_stream(self.number, index))
    }

    /// All its partitions, in order.
    pub fn partition_ids(&self) -> impl Iterator<Item = PartitionId> + use<> {
        let number = self.number;
        (0..self.partitions).map(move |index| PartitionId::of_stream(number, index))
    }

    /// The name under which members join a consumer group of this stream.
    pub fn group_name(&self, group: &str) -> String {
        format!("{GROUP_PREFIX}{}/{}/{group}", self.number, self.partitions)
    }
}

/// The stream number, the partition count and the group in a name from [`NamedStream::group_name`].
fn parse_group(name: &str) -> Option<(u32, u32, &str)> {
    let (number, rest) = name.strip_prefix(GROUP_PREFIX)?.split_once('/')?;
    let (partitions, group) = rest.split_once('/')?;
    let number = number.parse().ok().filter(|number| *number < NUMBERS_END)?;
    let partitions = partitions.parse().ok().filter(|count| *count <= STREAM_PARTITIONS_MAX)?;
    Some((number, partitions, group))
}

/// The stream number and the plain group in a name from [`NamedStream::group_name`].
pub fn split_group(name: &str) -> Option<(u32, &str)> {
    parse_group(name).map(|(number, _, group)| (number, group))
}

/// The partition count in a name from [`NamedStream::group_name`].
pub fn group_partitions(name: &str) -> Option<u32> {
    parse_group(name).map(|(_, partitions, _)| partitions)
}

/// The partition that coordinates a consumer group, in a hub with this many device partitions.
pub fn group_coordinator(name: &str, device_partitions: u32) -> PartitionId {
    match split_group(name) {
        Some((number, _)) => PartitionId::of_stream(number, 0),
        None => crate::partition_of_key(name.as_bytes(), device_partitions),
    }
}

/// Whether a consumer group has a name of the kind that the hub's services use. `$Default` is the default group of Azure's clients.
///
/// Replicas apply claims by this rule, so a change needs a new feature level.
pub fn is_hub_group(group: &str) -> bool {
    group.starts_with('$') && !group.eq_ignore_ascii_case("$Default")
}

/// Whether a service of the hub keeps its position in this group. Applications may use other names that start with `$`.
pub fn is_service_group(group: &str) -> bool {
    ["$bridges", "$configurations", "$rollouts"].contains(&group)
        || ["$fn-", "$route/", "$workflow/"].iter().any(|prefix| group.starts_with(prefix))
}

/// Why a client can't read with a group for which [`is_service_group`] is true.
pub const SERVICE_GROUP_REFUSAL: &str =
    "this consumer group belongs to a service of the hub: read with a group of your own";

/// The name of the claim that records when a consumer group has started at the end of its stream.
///
/// The claim is in the group's coordinating partition, and its member ID is the time in milliseconds since 1970. It exists
/// only if a join has returned before every partition had a checkpoint.
pub fn start_marker(group: &str) -> String {
    format!("{START_MARKER_PREFIX}{group}")
}

/// The member ID of a [`start_marker`] that is stored at `now`. It is a minute earlier, because the clock of a partition's
/// leader may be behind.
pub fn start_marker_time(now: TimestampMs) -> MemberId {
    MemberId(now.0.saturating_sub(60_000))
}

/// The group in a name from [`start_marker`].
pub fn group_of_start_marker(name: &str) -> Option<&str> {
    name.strip_prefix(START_MARKER_PREFIX)
}

/// The number at which a hub continues after a restore or a recovery, if `next` is the next number that it still knows.
///
/// Clients address a stream only by its number, so the hub must avoid the numbers of two other histories:
///
/// - The lost history has continued at `next`. A quarter of a cycle is skipped for it.
/// - Another restore or recovery may have started from the same data. Only the clock tells the two apart, but there are too
///   few numbers to follow it for years. So the clock chooses the position within a cycle. Two histories that start less
///   than a cycle apart get different positions, and others meet only by chance.
///
/// The cycle shrinks when half of all numbers are used, so that repeated recoveries don't use up the rest.
pub fn number_after_loss(next: u32, now_ms: u64) -> u32 {
    let cycle = 1_u32 << (NUMBERS_END.saturating_sub(next) / 32).clamp(1, CYCLE_MAX).ilog2();
    let lowest = next + cycle / 4;
    let position = (now_ms.saturating_mul(NUMBERS_PER_SECOND) / 1000 % u64::from(cycle)) as u32;
    lowest + (position + cycle - lowest % cycle) % cycle
}

/// Checks the form of a stream's name. The rules are those of Kafka's topic names.
///
/// # Errors
/// `InvalidName`.
pub fn check_name(name: &str) -> Result<(), StreamError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(is_allowed)
        && name != "."
        && name != ".."
    {
        return Ok(());
    }
    let shown: String = name.chars().take(NAME_BYTES_MAX).collect();
    Err(StreamError::InvalidName(format!(
        "{shown:?} is not a stream name: use 1 to {NAME_BYTES_MAX} letters, digits, dots, underscores and hyphens"
    )))
}

/// The named streams of a hub.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamCatalog {
    next_number: u32,
    /// By number.
    streams: Vec<NamedStream>,
    /// The first number after a restore or a recovery, with the time of that event. Oldest first.
    origins: Vec<(u32, u64)>,
    configs: configs::AllConfigs,
}

impl StreamCatalog {
    /// The stream with this name, ignoring case.
    pub fn get(&self, name: &str) -> Option<&NamedStream> {
        self.streams.iter().find(|stream| stream.name.eq_ignore_ascii_case(name))
    }

    /// The stream with this number.
    pub fn by_number(&self, number: u32) -> Option<&NamedStream> {
        let position = self.streams.binary_search_by_key(&number, |stream| stream.number).ok()?;
        self.streams.get(position)
    }

    /// The stream that has this partition.
    pub fn of_partition(&self, partition: PartitionId) -> Option<&NamedStream> {
        self.by_number(partition.stream_number()?).filter(|stream| partition.index() < stream.partitions)
    }

    /// All streams, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &NamedStream> {
        self.streams.iter()
    }

    /// The partitions of all streams, in order.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> + '_ {
        self.streams.iter().flat_map(NamedStream::partition_ids)
    }

    /// Whether there are no streams.
    pub fn is_empty(&self) -> bool {
        self.streams.is_empty()
    }

    /// The number that the next stream gets.
    pub fn next_number(&self) -> u32 {
        self.next_number
    }

    /// Whether the stream with this number has been deleted. That is false for a number that the catalog doesn't know yet.
    pub fn is_deleted(&self, number: u32) -> bool {
        number < self.next_number && self.by_number(number).is_none()
    }

    /// Adds a stream.
    ///
    /// # Errors
    /// A value is invalid, the name is taken, or the hub has too many partitions.
    pub fn add(
        &mut self,
        name: &str,
        partitions: u32,
        retention: StreamRetention,
    ) -> Result<NamedStream, StreamError> {
        check_name(name)?;
        if let Some(existing) = self.get(name) {
            return Err(StreamError::Exists(format!("the stream {:?} already exists", existing.name)));
        }
        if !(1..=STREAM_PARTITIONS_MAX).contains(&partitions) {
            let text = format!("a stream has 1 to {STREAM_PARTITIONS_MAX} partitions, not {partitions}");
            return Err(StreamError::InvalidPartitions(text));
        }
        retention.check()?;
        let used: u32 = self.streams.iter().map(|stream| stream.partitions).sum();
        if used + partitions > HUB_PARTITIONS_MAX {
            return Err(StreamError::Limit(format!(
                "all streams together can have {HUB_PARTITIONS_MAX} partitions, and {used} are in use: choose fewer \
                 partitions, or delete a stream"
            )));
        }
        if self.next_number >= NUMBERS_END {
            return Err(StreamError::Limit(format!("a hub can create at most {NUMBERS_END} streams")));
        }
        let stream = NamedStream { number: self.next_number, name: name.to_owned(), partitions, retention };
        self.next_number += 1;
        self.streams.push(stream.clone());
        Ok(stream)
    }

    /// Replaces the retention of a stream.
    ///
    /// # Errors
    /// `NotFound` and `InvalidRetention`.
    pub fn set_retention(
        &mut self,
        name: &str,
        retention: StreamRetention,
    ) -> Result<NamedStream, StreamError> {
        let position = self.position(name)?;
        retention.check()?;
        self.streams[position].retention = retention;
        self.configs.retain(|number, configs| {
            if *number == self.streams[position].number {
                configs.remove(ADOPTED_SIZE);
            }
            !configs.is_empty()
        });
        Ok(self.streams[position].clone())
    }

    /// Gives a stream the hub's size as its own, so that it continues to delete at that size. The stream is marked until its
    /// retention is next set.
    pub fn adopt_size(&mut self, number: u32, bytes: u64) {
        if let Some(stream) = self.streams.iter_mut().find(|stream| stream.number == number) {
            stream.retention.bytes = Some(bytes);
            self.configs.entry(number).or_default().insert(ADOPTED_SIZE.to_owned(), String::new());
        }
    }

    /// The streams that [`StreamCatalog::adopt_size`] has marked.
    pub fn with_adopted_size(&self) -> impl Iterator<Item = &NamedStream> {
        let is_marked = |configs: &StreamConfigs| configs.contains_key(ADOPTED_SIZE);
        self.iter().filter(move |stream| self.configs_of(stream.number).is_some_and(is_marked))
    }

    /// Removes a stream.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn remove(&mut self, name: &str) -> Result<NamedStream, StreamError> {
        let position = self.position(name)?;
        self.configs.remove(&self.streams[position].number);
        Ok(self.streams.remove(position))
    }

    fn position(&self, name: &str) -> Result<usize, StreamError> {
        let position = self.streams.iter().position(|stream| stream.name.eq_ignore_ascii_case(name));
        position.ok_or_else(|| StreamError::not_found(name))
    }

    /// Gives no new stream a number below `number`. The skipped numbers count as deleted.
    pub fn skip_to(&mut self, number: u32) {
        self.next_number = self.next_number.max(number.min(NUMBERS_END));
    }

    /// Makes the restore or recovery at `now_ms` the origin of all streams that are created from now on.
    pub fn begin_origin(&mut self, now_ms: u64) {
        let in_use: Vec<u64> = self.streams.iter().map(|stream| self.origin_of(stream.number)).collect();
        self.origins.retain(|(_, time)| in_use.contains(time));
        self.origins.push((self.next_number, now_ms));
    }

    /// The time of the restore or recovery after which the hub has issued this number, or will issue it. 0 if there is none.
    ///
    /// The number and the origin together identify a stream among all hubs that descend from the same data.
    pub fn origin_of(&self, number: u32) -> u64 {
        self.origins.iter().rfind(|(first, _)| *first <= number).map_or(0, |(_, time)| *time)
    }

    /// Whether the stored form needs feature level 4.
    pub fn has_origins(&self) -> bool {
        !self.origins.is_empty()
    }

    /// Whether this catalog can replace `earlier` without breaking the invariants.
    pub fn may_follow(&self, earlier: &StreamCatalog) -> bool {
        let is_consistent = |stream: &NamedStream| match earlier.by_number(stream.number) {
            Some(before) => {
                before.name == stream.name
                    && before.partitions == stream.partitions
                    && earlier.origin_of(stream.number) == self.origin_of(stream.number)
            }
            None => stream.number >= earlier.next_number,
        };
        self.next_number >= earlier.next_number && self.streams.iter().all(is_consistent)
    }

    /// The stored form.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = configs::encode(&self.configs);
        out.push(if self.has_origins() { VERSION_WITH_ORIGINS } else { VERSION });
        out.extend(self.next_number.to_le_bytes());
        if self.has_origins() {
            out.extend((self.origins.len() as u16).to_le_bytes());
        }
        for (first, time) in &self.origins {
            out.extend(first.to_le_bytes());
            out.extend(time.to_le_bytes());
        }
        for NamedStream { number, name, partitions, retention } in &self.streams {
            out.extend(number.to_le_bytes());
            out.extend([*partitions as u8, u8::from(retention.keep_all)]);
            out.extend(retention.time_ms.unwrap_or(0).to_le_bytes());
            out.extend(retention.bytes.unwrap_or(0).to_le_bytes());
            out.push(name.len() as u8);
            out.extend(name.as_bytes());
        }
        out
    }

    /// Reads the stored form. No bytes are an empty catalog. Returns `None` for a later version and for malformed bytes.
    pub fn decode(bytes: &[u8]) -> Option<StreamCatalog> {
        if bytes.is_empty() {
            return Some(StreamCatalog::default());
        }
        let (configs, bytes) = configs::decode(bytes)?;
        let (version, mut rest) = bytes.split_first()?;
        let next_number = u32::from_le_bytes(take(&mut rest)?);
        let origins = match *version {
            VERSION => Vec::new(),
            VERSION_WITH_ORIGINS => decode_origins(&mut rest)?,
            _ => return None,
        };
        if next_number > NUMBERS_END || origins.iter().any(|(first, _)| *first > next_number) {
            return None;
        }
        let mut streams: Vec<NamedStream> = Vec::new();
        while !rest.is_empty() {
            let stream = decode_stream(&mut rest)?;
            if stream.number >= next_number || streams.last().is_some_and(|last| last.number >= stream.number)
            {
                return None;
            }
            streams.push(stream);
        }
        Some(StreamCatalog { next_number, streams, origins, configs })
    }
}

fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, after) = rest.split_first_chunk::<N>()?;
    *rest = after;
    Some(*taken)
}

fn decode_origins(rest: &mut &[u8]) -> Option<Vec<(u32, u64)>> {
    let count = u16::from_le_bytes(take(rest)?);
    let mut origins = Vec::new();
    for _ in 0..count {
        origins.push((u32::from_le_bytes(take(rest)?), u64::from_le_bytes(take(rest)?)));
    }
    (count > 0).then_some(origins)
}

fn decode_stream(rest: &mut &[u8]) -> Option<NamedStream> {
    let number = u32::from_le_bytes(take(rest)?);
    let [partitions, keep_all] = take::<2>(rest)?;
    let time_ms = Some(u64::from_le_bytes(take(rest)?)).filter(|time| *time > 0);
    let bytes = Some(u64::from_le_bytes(take(rest)?)).filter(|bytes| *bytes > 0);
    let [length] = take::<1>(rest)?;
    let (name, after) = rest.split_at_checked(usize::from(length))?;
    *rest = after;
    let name = std::str::from_utf8(name).ok()?.to_owned();
    let partitions = u32::from(partitions);
    let retention = StreamRetention { time_ms, bytes, keep_all: keep_all == 1 };
    let is_valid = (1..=STREAM_PARTITIONS_MAX).contains(&partitions) && keep_all <= 1;
    is_valid.then_some(NamedStream { number, name, partitions, retention })
}
