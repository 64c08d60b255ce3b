//! Sparkplug awareness: the server retains the birth messages of edge nodes and devices under its own topics.
//!
//! An application that connects later can then discover them without requesting a rebirth.
//!
//! Not here: payloads, which are passed on unchanged, and the partitions of these topics (`partitioning`).

/// The first level of Sparkplug topics.
pub(crate) const NAMESPACE: &str = "spBv1.0";
/// The prefix of the topic of a retained birth message.
pub const CERTIFICATES: &str = "$sparkplug/certificates/";

/// The topic under which a message of this one is retained, if it is a birth.
pub fn certificate_of(topic: &str) -> Option<String> {
    is_birth(topic).then(|| format!("{CERTIFICATES}{topic}"))
}

/// Whether this is the topic of a birth message.
pub fn is_birth(topic: &str) -> bool {
    let Some(rest) = below_namespace(topic) else { return false };
    let mut levels = rest.split('/');
    matches!((levels.nth(1), levels.count()), (Some("NBIRTH"), 1) | (Some("DBIRTH"), 2))
}

/// Whether this is the topic of a host application's state, whose payload is JSON.
pub fn is_state(topic: &str) -> bool {
    below_namespace(topic)
        .and_then(|rest| rest.strip_prefix("STATE/"))
        .is_some_and(|host| !host.contains('/'))
}

/// The topic of the birth message that declares the metrics of a data, command or death message. It is in the same partition.
pub fn birth_topic(topic: &str) -> Option<String> {
    let (group, rest) = below_namespace(topic)?.split_once('/')?;
    let (kind, sender) = rest.split_once('/')?;
    let birth = match kind {
        "NDATA" | "NCMD" | "NDEATH" => "NBIRTH",
        "DDATA" | "DCMD" | "DDEATH" => "DBIRTH",
        _ => return None,
    };
    Some(format!("{NAMESPACE}/{group}/{birth}/{sender}"))
}

/// The topic of the data messages that follow a birth message on this topic. It is in the same partition.
pub fn data_topic(topic: &str) -> Option<String> {
    let (group, rest) = below_namespace(topic)?.split_once('/')?;
    let (kind, sender) = rest.split_once('/')?;
    let data = match kind {
        "NBIRTH" => "NDATA",
        "DBIRTH" => "DDATA",
        _ => return None,
    };
    Some(format!("{NAMESPACE}/{group}/{data}/{sender}"))
}

fn below_namespace(topic: &str) -> Option<&str> {
    topic.strip_prefix(NAMESPACE)?.strip_prefix('/')
}

/// Whether a filter may match such topics.
pub fn wants_certificates(filter: &str) -> bool {
    filter.starts_with("$sparkplug/")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partitioning::key_of;

    #[test]
    fn a_message_has_the_partition_of_its_birth() {
        for (topic, birth) in [
            ("spBv1.0/plant/NDATA/edge", "spBv1.0/plant/NBIRTH/edge"),
            ("spBv1.0/plant/DCMD/edge/pump", "spBv1.0/plant/DBIRTH/edge/pump"),
        ] {
            assert_eq!(birth_topic(topic).as_deref(), Some(birth));
            assert_eq!(key_of(topic), key_of(birth));
            assert_eq!(birth_topic(birth), None);
        }
    }

    #[test]
    fn only_births_are_retained() {
        for topic in ["spBv1.0/plant/NBIRTH/edge", "spBv1.0/plant/DBIRTH/edge/pump"] {
            assert_eq!(certificate_of(topic), Some(format!("$sparkplug/certificates/{topic}")));
        }
        let others = [
            "spBv1.0/plant/NDATA/edge",
            "spBv1.0/plant/DBIRTH/edge",
            "spBv1.0/NBIRTH",
            "spBv1.01/a/NBIRTH/b",
            "a",
        ];
        assert_eq!(others.map(certificate_of), [const { None }; 5]);
    }
}
