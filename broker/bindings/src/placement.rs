//! Decides whether an output is part of the commit in the caller's own partition, or is delivered before that
//! commit.
//!
//! | effect | own partition's device | another partition's |
//! |---|---|---|
//! | twin, command | in the commit: exactly once | before the commit: at least once |
//! | record of the stream | in the commit, by the outbox | appended by a producer of its own |
//! | record of a named stream | appended by a producer of its own | |
//! | realtime | before the commit | |
//! | MQTT message | before the commit, once by the invocation's id | |
//!
//! An output that is delivered before the commit carries the invocation's ID. The ID is the same when the batch is
//! repeated, so receivers can discard duplicates. A record without a device or a partition key stays in the function's
//! partition, or goes to one partition of a named stream.

use fleetline_devices::{
    AckMode, CommandRow, Commit, Condition, DeviceCommand, DeviceKey, Emit, EventRow, Op, PatchTwin,
    Property, SendCommand, SystemPropertyRow, endpoints, level_limits,
};
use fleetline_hub::devices::record_origin::{EVENT_HUB_PROPERTY, OUTPUT_SOURCE};
use fleetline_hub::named_streams::NamedStream;
use fleetline_iothub::bag::{SystemProperty, is_stamped_name};
use fleetline_settings::definitions::event_hubs::KeyHash;
use fleetline_types::key_hash::azure_partition;
use fleetline_types::{PartitionId, partition_of_key};

use crate::InvalidOutput;
use crate::mqtt_api::TopicMessage;
use crate::outputs::{CommandEffect, Effect, EventEffect, TwinEffect};
use crate::records::ORIGIN_PROPERTY;
use crate::signalr_api::{Destination, GroupAction};

/// The bytes that are reserved for a commit's own fields.
const COMMIT_SPARE: usize = 4 << 10;
/// The bytes up to which records for one partition of a named stream share a batch.
const SHARED_BATCH_BYTES: usize = 512 << 10;

/// An output that is delivered outside the commit.
#[derive(Clone, Debug, PartialEq)]
pub enum Outside {
    /// A change of a twin or of a command queue.
    Change(PartitionId, Box<Op>),
    /// A record for the device stream.
    Append(PartitionId, Box<EventRow>),
    /// Records for a partition of a named stream, which are appended as one batch.
    Batch {
        /// The partition.
        partition: PartitionId,
        /// The records.
        rows: Vec<EventRow>,
        /// Their encoded size.
        bytes: usize,
    },
    /// A call of a method of SignalR clients.
    Message {
        /// The SignalR hub.
        hub: String,
        /// The clients.
        destination: Destination,
        /// The method.
        target: String,
        /// A JSON array.
        arguments: bytes::Bytes,
    },
    /// A change of SignalR groups.
    Group {
        /// The SignalR hub.
        hub: String,
        /// The change.
        action: GroupAction,
    },
    /// An MQTT message, deduplicated by this name.
    Publish(String, Box<TopicMessage>),
}

/// The outputs by where they are applied. Each list keeps the function's order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Placed {
    /// The changes for the caller's commit.
    pub own: Vec<Op>,
    /// The outputs that are delivered before that commit.
    pub outside: Vec<Outside>,
}

/// The invocation that produced the outputs.
#[derive(Clone, Debug)]
pub struct Cause<'a> {
    /// The number of device partitions.
    pub partitions: u32,
    /// How partition keys are mapped to partitions.
    pub key_hash: KeyHash,
    /// The device partition that will commit, if any.
    pub own: Option<PartitionId>,
    /// The app's named streams by their names in lower case. A deleted stream has no definition.
    pub streams: &'a [(&'a str, Option<NamedStream>)],
    /// Selects the partition of a named stream for records without a key.
    pub spread: u32,
    /// The app's name.
    pub app: &'a str,
    /// The function's name.
    pub function: &'a str,
    /// The ID from which message IDs are derived.
    pub invocation: &'a str,
    /// The device of all records of the invocation, if they have the same device.
    pub device: Option<&'a str>,
    /// The hub's name.
    pub hub: &'a str,
    /// The time, in milliseconds since 1970.
    pub now_ms: u64,
    /// The longest lifetime of a command.
    pub ttl_seconds_max: u64,
}

impl Cause<'_> {
    /// Sorts outputs into those inside and outside the commit.
    ///
    /// # Errors
    /// This output can never be applied: it is too large, or the hub rejects its form.
    pub fn place(&self, effects: Vec<Effect>) -> Result<Placed, InvalidOutput> {
        let mut placed = Placed::default();
        for (number, effect) in effects.into_iter().enumerate() {
            match effect {
                Effect::Message { hub, destination, target, arguments } => {
                    placed.outside.push(Outside::Message { hub, destination, target, arguments });
                }
                Effect::Group { hub, action } => placed.outside.push(Outside::Group { hub, action }),
                Effect::Twin(twin) => {
                    let at = self.of_device(&twin.device);
                    self.put(&mut placed, at, patch_twin(twin))?;
                }
                Effect::Command(command) => {
                    let at = self.of_device(&command.device);
                    self.put(&mut placed, at, self.send_command(*command, number)?)?;
                }
                Effect::Event(event) => self.put_event(&mut placed, event, number)?,
                Effect::Publish(message) => {
                    let once =
                        format!("functions/{}/{}/{}-{number}", self.app, self.function, self.invocation);
                    placed.outside.push(Outside::Publish(once, Box::new(message)));
                }
            }
        }
        Ok(placed)
    }

    fn of_device(&self, device: &str) -> PartitionId {
        partition_of_key(device.as_bytes(), self.partitions)
    }

    fn put(&self, placed: &mut Placed, at: PartitionId, op: Op) -> Result<(), InvalidOutput> {
        let command = DeviceCommand::new(op);
        command.check()?;
        let Some(op) = command.op else { return Ok(()) };
        if self.own == Some(at) {
            placed.own.push(op)
        } else {
            placed.outside.push(Outside::Change(at, Box::new(op)))
        }
        Ok(())
    }

    fn put_event(&self, placed: &mut Placed, event: EventEffect, number: usize) -> Result<(), InvalidOutput> {
        if let Some((name, stream)) =
            self.streams.iter().find(|(name, _)| name.eq_ignore_ascii_case(event.hub.trim()))
        {
            let stream = stream.as_ref().ok_or_else(|| InvalidOutput::UnknownStream((*name).to_owned()))?;
            return self.put_in_stream(placed, stream, event, number);
        }
        let at = match (&event.device, &event.partition_key) {
            (Some(device), _) => Some(self.of_device(device)),
            (None, Some(key)) => Some(self.key_hash.partition(key, self.partitions)),
            (None, None) => self.own,
        };
        let named =
            event.device.as_deref().or(event.partition_key.as_deref()).or(self.device).map(str::to_owned);
        let row = self.event_row(event, named, number, false);
        let op = DeviceCommand::new(Op::Emit(Emit { event: row.clone() }));
        op.check()?;
        let at = at.unwrap_or_else(|| self.of_device(&row.device));
        if self.own == Some(at) {
            placed.own.extend(op.op)
        } else {
            placed.outside.push(Outside::Append(at, Box::new(row)))
        }
        Ok(())
    }

    fn put_in_stream(
        &self,
        placed: &mut Placed,
        stream: &NamedStream,
        event: EventEffect,
        number: usize,
    ) -> Result<(), InvalidOutput> {
        let key =
            event.device.as_deref().or(event.partition_key.as_deref()).or(self.device).map(str::to_owned);
        let index = match &key {
            Some(key) => azure_partition(key, stream.partitions),
            None => self.spread % stream.partitions.max(1),
        };
        let at = PartitionId::of_stream(stream.number, index);
        let row = self.event_row(event, key, number, true);
        DeviceCommand::new(Op::Emit(Emit { event: row.clone() })).check()?;
        let size = prost::Message::encoded_len(&row);
        // A record may overtake records for other partitions, but no other kind of output.
        for output in placed.outside.iter_mut().rev() {
            match output {
                Outside::Batch { partition, .. } if *partition != at => {}
                Outside::Batch { rows, bytes, .. } if *bytes + size <= SHARED_BATCH_BYTES => {
                    rows.push(row);
                    *bytes += size;
                    return Ok(());
                }
                _ => break,
            }
        }
        placed.outside.push(Outside::Batch { partition: at, rows: vec![row], bytes: size });
        Ok(())
    }

    /// A record for a named stream keeps properties that have the names of stamps, because forwarded telemetry has them.
    fn event_row(
        &self,
        event: EventEffect,
        device: Option<String>,
        number: usize,
        is_for_stream: bool,
    ) -> EventRow {
        // No device has a slash in its id.
        let device = device.unwrap_or_else(|| format!("functions/{}/{}", self.app, self.function));
        let system = |id: SystemProperty, value: String| SystemPropertyRow { id: id.number().into(), value };
        let mut rows = vec![
            system(SystemProperty::MessageSource, OUTPUT_SOURCE.to_owned()),
            system(SystemProperty::MessageId, format!("{}-{number}", self.invocation)),
        ];
        if let Some(content_type) = event.content_type {
            if content_type.to_ascii_lowercase().contains("json") {
                rows.push(system(SystemProperty::ContentEncoding, "utf-8".to_owned()));
            }
            rows.push(system(SystemProperty::ContentType, content_type));
        }
        let is_own = |name: &str| {
            [ORIGIN_PROPERTY, EVENT_HUB_PROPERTY].contains(&name) || (!is_for_stream && is_stamped_name(name))
        };
        let mut properties: Vec<Property> = event
            .properties
            .into_iter()
            .filter(|(name, _)| !is_own(name))
            .map(|(name, value)| Property { name, value })
            .collect();
        properties.push(Property {
            name: ORIGIN_PROPERTY.to_owned(),
            value: format!("{}/{}", self.app, self.function),
        });
        let hub = event_hub(&event.hub, self.hub).filter(|_| !is_for_stream);
        properties.extend(hub.map(|value| Property { name: EVENT_HUB_PROPERTY.to_owned(), value }));
        EventRow {
            device,
            time_ms: self.now_ms,
            system: rows,
            properties,
            body: event.body,
            endpoints: endpoints::TELEMETRY,
        }
    }

    fn send_command(&self, command: CommandEffect, number: usize) -> Result<Op, InvalidOutput> {
        let ack = command.ack.unwrap_or_default().to_ascii_lowercase();
        let ack = AckMode::parse(&ack).ok_or(InvalidOutput::UnknownAck(ack))?;
        let message_id = command.message_id.unwrap_or_else(|| format!("{}-{number}", self.invocation));
        let texts = [
            (SystemProperty::CorrelationId, command.correlation_id),
            (SystemProperty::ContentType, command.content_type),
            (SystemProperty::ContentEncoding, command.content_encoding),
        ];
        let row = |(id, value): (SystemProperty, Option<String>)| {
            value.map(|value| SystemPropertyRow { id: id.number().into(), value })
        };
        let properties = command.properties.into_iter().map(|(name, value)| Property { name, value });
        if command.ttl_seconds.is_some_and(|ttl| ttl > self.ttl_seconds_max) {
            return Err(InvalidOutput::LifetimeTooLong(self.ttl_seconds_max));
        }
        let expires_ms =
            command.ttl_seconds.map_or(0, |ttl| self.now_ms.saturating_add(ttl.saturating_mul(1000)));
        let row = CommandRow {
            system: texts.into_iter().filter_map(row).collect(),
            properties: properties.collect(),
            body: command.body,
            expires_ms,
            ack: ack.into(),
            message_id,
            ..CommandRow::default()
        };
        let key = DeviceKey { device: command.device, module: command.module };
        Ok(Op::SendCommand(SendCommand { key, command: row }))
    }
}

/// The event hub that a binding names, or `None` for the hub's own stream, whose name is `own`. Unless it is a named
/// stream, its records are in the device stream, and the name only separates what functions write for each other.
pub fn event_hub(name: &str, own: &str) -> Option<String> {
    let name = name.trim().to_ascii_lowercase();
    let is_stream = name.is_empty()
        || name == "messages/events"
        || name.starts_with("iothub-ehub-")
        || name.eq_ignore_ascii_case(own);
    (!is_stream).then_some(name)
}

fn patch_twin(twin: TwinEffect) -> Op {
    Op::PatchTwin(PatchTwin {
        key: DeviceKey { device: twin.device, module: twin.module },
        tags: twin.tags,
        desired: twin.desired,
        replace: twin.replace,
        condition: Condition::any(),
    })
}

/// Whether this many changes with this many bytes fit into one commit.
pub fn fits(count: usize, bytes: usize) -> bool {
    count <= level_limits::BULK_MAX && bytes + COMMIT_SPARE <= level_limits::COMMIT_BYTES_MAX
}

/// An upper limit for the size of a change in a commit.
pub fn size(op: &Op) -> usize {
    // The tag and length of two nested fields.
    prost::Message::encoded_len(&DeviceCommand::new(op.clone())) + 16
}

/// The fraction of a commit's limits that is used; more than 1 if it doesn't fit.
pub fn share(commit: &Commit) -> f64 {
    let count = commit.changes.ops.len() as f64 / level_limits::BULK_MAX as f64;
    let bytes = prost::Message::encoded_len(commit) + COMMIT_SPARE;
    count.max(bytes as f64 / level_limits::COMMIT_BYTES_MAX as f64)
}

/// Checks a commit against its limits.
pub fn check(commit: &Commit) -> Result<(), InvalidOutput> {
    let changes = commit.changes.ops.len();
    let bytes = prost::Message::encoded_len(commit);
    if !fits(changes, bytes) {
        return Err(InvalidOutput::CommitTooLarge { changes, bytes });
    }
    Ok(commit.check()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAUSE: Cause<'static> = Cause {
        partitions: 4,
        key_hash: KeyHash::Azure,
        own: None,
        streams: &[],
        spread: 0,
        app: "a",
        function: "f",
        invocation: "id",
        device: None,
        hub: "h",
        now_ms: 1_000,
        ttl_seconds_max: 5,
    };

    /// A device of a partition.
    fn device_in(partition: u32) -> String {
        (0..).map(|n| format!("d{n}")).find(|id| partition_of_key(id.as_bytes(), 4).0 == partition).unwrap()
    }

    fn twin(device: &str) -> Effect {
        Effect::Twin(TwinEffect { device: device.into(), tags: "{}".into(), ..TwinEffect::default() })
    }

    fn command(device: &str) -> Effect {
        Effect::Command(Box::new(CommandEffect {
            device: device.into(),
            ttl_seconds: Some(5),
            ..CommandEffect::default()
        }))
    }

    fn event(device: Option<&str>) -> Effect {
        Effect::Event(EventEffect {
            device: device.map(str::to_owned),
            body: "x".into(),
            ..EventEffect::default()
        })
    }

    #[test]
    fn own_and_other_partitions() {
        let mine = device_in(2);
        let other = device_in(3);
        let cause = Cause { own: Some(PartitionId(2)), ..CAUSE };
        let effects = vec![
            twin(&mine),
            twin(&other),
            command(&mine),
            command(&other),
            event(None),
            event(Some(&mine)),
            event(Some(&other)),
        ];
        let placed = cause.place(effects.clone()).unwrap();
        assert!(matches!(
            placed.own.as_slice(),
            [Op::PatchTwin(_), Op::SendCommand(_), Op::Emit(_), Op::Emit(_)]
        ));
        assert!(matches!(
            placed.outside.as_slice(),
            [Outside::Change(PartitionId(3), _), Outside::Change(..), Outside::Append(PartitionId(3), _)]
        ));
        let Op::SendCommand(sent) = &placed.own[1] else { panic!() };
        assert_eq!((sent.command.message_id.as_str(), sent.command.expires_ms), ("id-2", 6_000));
        let Op::Emit(emitted) = &placed.own[2] else { panic!() };
        assert_eq!(emitted.event.device, "functions/a/f");
        // Without a partition of its own, everything is outside.
        assert_eq!(CAUSE.place(effects).unwrap().own, []);
        // The device that all records are of is that of a record without one, too.
        let placed = Cause { device: Some(&mine), ..cause }.place(vec![event(None)]).unwrap();
        let Op::Emit(emitted) = &placed.own[0] else { panic!() };
        assert_eq!(emitted.event.device, mine);
    }

    /// An event with a partition key goes where Event Hubs producers send that key, and the next function keeps it there.
    #[test]
    fn partition_keys() {
        let key = "machine-2";
        let keyed = Effect::Event(EventEffect { partition_key: Some(key.into()), ..EventEffect::default() });
        for (key_hash, expected) in
            [(KeyHash::Azure, PartitionId(3)), (KeyHash::DeviceId, partition_of_key(key.as_bytes(), 4))]
        {
            let placed = Cause { key_hash, ..CAUSE }.place(vec![keyed.clone()]).unwrap();
            assert!(
                matches!(&placed.outside[..], [Outside::Append(at, row)] if *at == expected && row.device == key)
            );
            let next = Cause { key_hash, own: Some(expected), device: Some(key), ..CAUSE };
            assert_eq!(next.place(vec![event(None)]).unwrap().own.len(), 1);
        }
    }

    #[test]
    fn records_for_a_named_stream_share_batches() {
        let stream =
            NamedStream { number: 1, name: "Alarms".into(), partitions: 4, retention: Default::default() };
        let streams = [("alarms", Some(stream)), ("deleted", None)];
        let cause = Cause { own: Some(PartitionId(0)), streams: &streams, spread: 6, ..CAUSE };
        let to = |hub: &str, key: Option<&str>| {
            let properties = vec![("iothub-connection-device-id".to_owned(), "pump".to_owned())];
            let partition_key = key.map(str::to_owned);
            Effect::Event(EventEffect {
                hub: hub.into(),
                partition_key,
                properties,
                ..EventEffect::default()
            })
        };
        let effects =
            vec![to("ALARMS", Some("machine-2")), to("alarms", None), to("alarms", Some("machine-2"))];
        let placed = cause.place(effects).unwrap();
        let [Outside::Batch { partition: keyed, rows, .. }, Outside::Batch { partition: other, .. }] =
            &placed.outside[..]
        else {
            panic!("{placed:?}")
        };
        assert_eq!(
            (*keyed, rows.len(), *other),
            (PartitionId::of_stream(1, 3), 2, PartitionId::of_stream(1, 2))
        );
        let names: Vec<&str> = rows[0].properties.iter().map(|property| property.name.as_str()).collect();
        assert_eq!(names, ["iothub-connection-device-id", ORIGIN_PROPERTY]);
        assert_eq!(
            cause.place(vec![to("deleted", None)]).unwrap_err().to_string(),
            "the stream \"deleted\" doesn't exist"
        );
    }

    /// A function can't set the properties that the server sets.
    #[test]
    fn properties_of_events() {
        let pair = |name: &str| (name.to_owned(), "v".to_owned());
        let properties = vec![pair("a"), pair("iothub-connection-device-id"), pair(ORIGIN_PROPERTY)];
        let effect = Effect::Event(EventEffect { properties, ..EventEffect::default() });
        let cause = Cause { own: Some(PartitionId(0)), ..CAUSE };
        let placed = cause.place(vec![effect]).unwrap();
        let Op::Emit(emitted) = &placed.own[0] else { panic!() };
        let names: Vec<_> =
            emitted.event.properties.iter().map(|p| (p.name.as_str(), p.value.as_str())).collect();
        assert_eq!(names, [("a", "v"), (ORIGIN_PROPERTY, "a/f")]);
    }

    #[test]
    fn what_can_never_be_done_is_an_error() {
        let large = Effect::Event(EventEffect {
            body: vec![0; level_limits::MESSAGE_MAX + 1].into(),
            ..EventEffect::default()
        });
        assert!(CAUSE.place(vec![large]).is_err());
        let long_lived = Cause { ttl_seconds_max: 4, ..CAUSE }.place(vec![command("d")]);
        assert!(matches!(long_lived, Err(InvalidOutput::LifetimeTooLong(4))));
        let ack = Effect::Command(Box::new(CommandEffect {
            ack: Some("maybe".into()),
            ..CommandEffect::default()
        }));
        assert!(CAUSE.place(vec![ack]).is_err());
        assert!(!fits(level_limits::BULK_MAX + 1, 0) && !fits(1, level_limits::COMMIT_BYTES_MAX));
    }
}
