//! The names of the directed runs in `topics/scenarios.rs`, and the planted bugs that they find.

/// A fixed sequence of events with MQTT clients, which random faults rarely produce.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// A QoS 0 message follows stored messages that the node hasn't read from the log yet.
    SlowLogReads,
    /// A partition refuses the first attempt to publish a will.
    RefusedWill,
    /// A connection ends during an outage, which lasts until its node has given up saving the session.
    UnsavedDisconnect,
    /// A connection's last write of its session arrives after the client has reconnected.
    LateSessionWrite,
    /// A retained message is stored after one from the client's next connection.
    LateRetainedMessage,
    /// A shared subscription moves to another node while one of its topics is parked.
    ParkedTopic,
}

impl Scenario {
    /// Each scenario, with the planted bug that it finds.
    pub(super) const ALL: [(Scenario, &'static str); 6] = [
        (Scenario::SlowLogReads, "a message that isn't stored overtakes stored ones"),
        (Scenario::RefusedWill, "a will that can't be published is forgotten"),
        (Scenario::UnsavedDisconnect, "a connection that ended unheard keeps its session"),
        (Scenario::LateSessionWrite, "an old connection goes on writing its session"),
        (Scenario::LateRetainedMessage, "a late message changes what a later connection has retained"),
        (Scenario::ParkedTopic, "a share's next giver forgets its parked topics"),
    ];

    pub(super) fn for_bug(name: &str) -> Option<Scenario> {
        Scenario::ALL.into_iter().find(|(_, bug)| *bug == name).map(|(scenario, _)| scenario)
    }
}
