//! The names of Raft groups in the messages of backups and restores.

use fleetline_types::streams::NamedStream;
use fleetline_types::{GroupId, PartitionKind};

/// The name under which an operator knows a group. `streams` are the hub's named streams.
pub fn group_name<'a>(group: GroupId, streams: impl IntoIterator<Item = &'a NamedStream>) -> String {
    let Some(partition) = group.partition() else { return "control group".to_owned() };
    let index = partition.index();
    let stream = streams.into_iter().find(|stream| Some(stream.number) == partition.stream_number());
    match (partition.kind(), stream) {
        (_, Some(stream)) => format!("partition {index} of the stream {}", stream.name),
        (PartitionKind::Stream { .. }, None) => format!("partition {index} of a named stream"),
        (PartitionKind::Topics(_), None) => format!("partition {index} of the MQTT topics"),
        _ => format!("partition {index}"),
    }
}

#[cfg(test)]
mod tests {
    use fleetline_types::PartitionId;
    use fleetline_types::streams::{StreamCatalog, StreamRetention};

    use super::*;

    #[test]
    fn no_name_has_an_internal_number() {
        let mut streams = StreamCatalog::default();
        streams.add("orders", 2, StreamRetention::default()).unwrap();
        for (partition, name) in [
            (PartitionId(3), "partition 3"),
            (PartitionId::of_topics(2), "partition 2 of the MQTT topics"),
            (PartitionId::of_stream(0, 1), "partition 1 of the stream orders"),
            (PartitionId::of_stream(1, 0), "partition 0 of a named stream"),
        ] {
            assert_eq!(group_name(GroupId::of_partition(partition), streams.iter()), name);
        }
    }
}
