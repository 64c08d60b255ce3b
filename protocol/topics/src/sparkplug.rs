//! What a *Sparkplug aware* server does beside MQTT: it retains the births of edge nodes and devices, under topics of its own.
//!
//! So an application that comes late learns what there is without asking everybody to be born again.
//!
//! Not here: payloads, which pass as they are; where these topics lie (`place`).

/// What the topics of Sparkplug begin with.
pub(crate) const NAMESPACE: &str = "spBv1.0";
/// What stands before the topic of a birth that is retained.
pub const CERTIFICATES: &str = "$sparkplug/certificates/";

/// The topic under which a message of this one is retained, if it is a birth.
pub fn certificate_of(topic: &str) -> Option<String> {
    let mut levels = topic.strip_prefix(NAMESPACE)?.strip_prefix('/')?.split('/');
    let is_birth = matches!((levels.nth(1)?, levels.count()), ("NBIRTH", 1) | ("DBIRTH", 2));
    is_birth.then(|| format!("{CERTIFICATES}{topic}"))
}

/// Whether a filter may match such topics.
pub fn wants_certificates(filter: &str) -> bool {
    filter.starts_with("$sparkplug/")
}

#[cfg(test)]
mod tests {
    use super::*;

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
