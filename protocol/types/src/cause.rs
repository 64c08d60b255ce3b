//! Cause codes: the machine-readable reasons of errors. No other module searches the hub's own messages.
//!
//! A cause travels in the field `cause` of a native error, and in the HTTP header [`CAUSE_HEADER`]. Some error types and peer
//! messages have room only for a text. [`Cause::attach`] appends a tag to such a text, so a message can be reworded without
//! changing a decision. [`without_tags`] removes the tags before a person reads the text.
//!
//! Release 0.5.0 sends a cause's phrase without its tag, so the phrases are recognized too. It also recognizes the
//! phrases, so they must not change yet.

/// The HTTP header with the name of an error's cause.
pub const CAUSE_HEADER: &str = "fleetline-error-cause";

/// The status reason of a device that provisioning has disabled until its move is complete. It is a stored value and part of
/// the protocol between hubs, because the registry API has no other field for it. It must never change.
pub const STATUS_ARRIVING: &str = "Provisioning is moving this device here";
/// The status reason of a device that only an operator may enable again. It is a stored value, and must never change.
pub const STATUS_DISABLED_BY_RECOVERY: &str =
    "disabled by fleetline recover: check this device, because a change was lost";

macro_rules! causes {
    ($($(#[$doc:meta])* $variant:ident $name:literal [$($phrase:literal),*])*) => {
        /// A reason for an error, on which a program may act.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Cause {
            $($(#[$doc])* $variant,)*
        }

        impl Cause {
            const ALL: &[Cause] = &[$(Cause::$variant,)*];

            /// The code on the wire.
            pub fn name(self) -> &'static str {
                match self {
                    $(Cause::$variant => $name,)*
                }
            }

            fn phrases(self) -> &'static [&'static str] {
                match self {
                    $(Cause::$variant => &[$($phrase),*],)*
                }
            }
        }
    };
}

causes! {
    /// The other side's certificate is not signed by a trusted CA.
    UnknownCa "unknown-ca" ["UnknownIssuer", "BadSignature"]
    /// The TLS handshake failed, because one side doesn't accept the other side's certificate.
    CertificateRefused "certificate-refused" ["cryptographic handshake failed", "invalid peer certificate"]
    /// A producer gave up on a record after its delivery timeout.
    DeliveryTimeout "delivery-timeout" ["within the delivery timeout"]
    /// A limit on consumer groups, members or checkpoints is reached. Unlike an overload, it doesn't pass.
    GroupLimit "group-limit" [
        "a partition coordinates at most", "a consumer group has at most", "a partition keeps at most",
        "a partition keeps the checkpoints of at most"
    ]
    /// A shared subscription has its maximum number of members.
    ShareFull "share-full" ["a shared subscription has"]
    /// A node has too many open calls of other nodes.
    TooManyCalls "too-many-calls" ["too many calls at once"]
    /// The device is about to arrive from another hub.
    DeviceArriving "device-arriving" ["is moving here from another hub"]
    /// The answer to the probe for handovers of devices, from a hub that supports them.
    HandoversSupported "handovers-supported" ["this hub supports handovers"]
    /// A rollout waits until an operator opens its next stage.
    AwaitsOperator "awaits-operator" ["waiting for an operator"]
    /// Outbound connections are paused after a restore.
    OutboundPaused "outbound-paused" ["outbound activity is paused since a restore"]
    /// The caller lacks a permission.
    Forbidden "forbidden" ["not permitted: "]
    /// The stream or partition does not exist.
    NotFound "not-found" [" does not exist"]
    /// A record or a batch exceeds a size limit.
    TooLarge "too-large" ["over the limit of", "properties, the limit is", "does not fit a batch"]
    /// The request is malformed.
    Invalid "invalid" ["invalid request: "]
    /// The leader's disk is full.
    DiskFull "disk-full" ["disk full"]
    /// A change may have taken effect despite the error.
    OutcomeUnknown "outcome-unknown" ["outcome unknown"]
    /// The change would discard data, and its request doesn't confirm that.
    WouldDiscard "would-discard" ["this change would discard "]
    /// A workflow or its trigger does not exist.
    NoSuchWorkflow "no-such-workflow" ["the workflow "]
    /// A function app, its version or its function does not exist.
    NoSuchApp "no-such-app" ["app "]
}

impl Cause {
    /// The cause with this code. `None` for a code of a later release.
    pub fn from_name(name: &str) -> Option<Cause> {
        Cause::ALL.iter().copied().find(|cause| cause.name() == name)
    }

    /// Appends the cause's tag to the text, unless the text already has it.
    pub fn attach(self, text: impl Into<String>) -> String {
        let text = text.into();
        let tag = self.tag();
        if text.contains(&tag) { text } else { format!("{text} {tag}") }
    }

    /// Whether the text, or an error that it quotes, has this cause.
    pub fn is_in(self, text: &str) -> bool {
        self.phrases().iter().any(|phrase| text.contains(phrase)) || text.contains(&self.tag())
    }

    /// Whether an HTTP error has this cause. `header` is its [`CAUSE_HEADER`], and decides if it is present.
    pub fn is_of_response(self, header: Option<&str>, text: &str) -> bool {
        match (header, self) {
            (Some(name), _) => name == self.name(),
            // These phrases also occur inside the messages of other errors.
            (None, Cause::OutcomeUnknown | Cause::NoSuchWorkflow) => {
                self.phrases().iter().any(|phrase| text.starts_with(phrase))
            }
            (None, _) => self.is_in(text),
        }
    }

    fn tag(self) -> String {
        format!("[cause: {}]", self.name())
    }
}

/// The text without the tags that [`Cause::attach`] has added to it or to the errors that it quotes.
pub fn without_tags(text: &str) -> String {
    Cause::ALL.iter().fold(text.to_owned(), |text, cause| text.replace(&format!(" {}", cause.tag()), ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_survives_any_wording() {
        for cause in Cause::ALL.iter().copied() {
            assert_eq!(Cause::from_name(cause.name()), Some(cause));
            let quoted = format!("busy: {}; try again", cause.attach("reworded"));
            let found: Vec<Cause> = Cause::ALL.iter().copied().filter(|other| other.is_in(&quoted)).collect();
            assert_eq!(found, [cause], "{quoted}");
        }
    }

    #[test]
    fn a_phrase_is_recognized_and_still_gets_its_tag() {
        for (text, cause) in [
            ("a partition keeps at most 1000 checkpoints", Cause::GroupLimit),
            ("a partition coordinates at most 1000 consumer groups", Cause::GroupLimit),
            ("a consumer group has at most 256 members", Cause::GroupLimit),
            ("device d is moving here from another hub: change it there", Cause::DeviceArriving),
            ("not sent within the delivery timeout; last error: p0 does not exist", Cause::DeliveryTimeout),
        ] {
            assert!(cause.is_in(text), "{text}");
            let tagged = cause.attach(text);
            assert_eq!(tagged, format!("{text} [cause: {}]", cause.name()));
            assert_eq!(cause.attach(tagged.clone()), tagged);
        }
        assert!(!Cause::GroupLimit.is_in("the node is short of memory"));
    }

    #[test]
    fn tags_are_removed_for_people() {
        let refused = Cause::UnknownCa.attach(Cause::CertificateRefused.attach("bad certificate"));
        assert_eq!(without_tags(&format!("node 1: {refused}; [id: 7]")), "node 1: bad certificate; [id: 7]");
    }

    #[test]
    fn the_header_decides_over_the_text() {
        let unknown = Cause::OutcomeUnknown;
        assert!(unknown.is_of_response(Some("outcome-unknown"), "reworded"));
        assert!(!unknown.is_of_response(Some("no-such-app"), "outcome unknown"));
        assert!(unknown.is_of_response(None, "outcome unknown: the leader is gone"));
        assert!(!unknown.is_of_response(None, "device outcome unknown is not registered"));
    }

    /// Replicas of different releases compare these values when they apply a command.
    #[test]
    fn stored_status_reasons_are_pinned() {
        let both = format!("{STATUS_ARRIVING}|{STATUS_DISABLED_BY_RECOVERY}");
        assert_eq!(
            both,
            "Provisioning is moving this device here|disabled by fleetline recover: check this device, because a change was lost"
        );
    }
}
