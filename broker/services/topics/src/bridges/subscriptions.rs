//! A connection's subscriptions at the remote broker, one for each entry of `from`.
//!
//! The remote broker answers a subscription with copies of its retained messages, and No Local doesn't hold those back. Each
//! connection asks for them, but only when it can compare them (`retained_copies`). MQTT 3.1.1 can't subscribe without the copies, so there
//! the whole subscription waits. A filter that is new to the session and matches no export gets its copies at once.
//!
//! A filter that the remote broker refuses is tried again, and doesn't affect the other filters.

use fleetline_mqtt::{PacketId, QoS, RetainHandling, SubscribeOptions, Version, encode, reason};
use fleetline_settings::definitions::mqtt_bridges::{MqttBridge, Route};
use fleetline_topics::matching::matches;

use super::client_id_and_filters::RemoteSession;
use super::connection::{RemoteConnection, RemoteError, failed, matches_exports};

/// The packet IDs of SUBSCRIBE and UNSUBSCRIBE. Messages use lower ones.
const SUBSCRIBE: PacketId = PacketId::MAX;
const UNSUBSCRIBE: u16 = u16::MAX - 1;

struct Subscription<'a> {
    route: &'a Route,
    /// The filter matches topics that the hub exports.
    matches_exports: bool,
    /// An earlier connection has fetched the copies, and the remote broker has kept its session.
    was_copied: bool,
    /// The remote broker has accepted a request for the copies on this connection.
    is_copied: bool,
    /// The remote broker would end the connection for a filter that it doesn't support.
    is_supported: bool,
    /// The code with which the remote broker has refused the filter.
    refusal: Option<u8>,
}

impl Subscription<'_> {
    /// Whether the session has this subscription from an earlier connection.
    fn is_resumed(&self) -> bool {
        self.was_copied && self.refusal.is_none()
    }

    /// With MQTT 3.1.1, only the request for the copies can find out that a refusal has ended.
    fn awaits_copies(&self, version: Version) -> bool {
        self.defers_copies() && !self.is_copied && (self.refusal.is_none() || version == Version::V311)
    }

    fn defers_copies(&self) -> bool {
        self.matches_exports || self.is_resumed()
    }

    /// How to subscribe without getting copies too early; `None` if that isn't possible.
    fn safe_handling(&self, version: Version) -> Option<RetainHandling> {
        if self.defers_copies() {
            (version == Version::V5).then_some(RetainHandling::DoNotSend)
        } else {
            Some(RetainHandling::Send)
        }
    }
}

/// At most one SUBSCRIBE is unanswered at a time.
pub(super) struct Subscriptions<'a> {
    version: Version,
    all: Vec<Subscription<'a>>,
    /// The filters that are still to be unsubscribed.
    outdated: Vec<String>,
    /// The index and the option of each filter in the unanswered SUBSCRIBE.
    unanswered: Vec<(usize, RetainHandling)>,
    has_requested_copies: bool,
}

impl<'a> Subscriptions<'a> {
    pub(super) fn new(
        setting: &'a MqttBridge,
        remote: &RemoteConnection,
        session: &RemoteSession<'_>,
    ) -> Subscriptions<'a> {
        let subscription = |route: &'a Route| {
            let is_supported = remote.broker_limits.has_wildcards || !route.filter.contains(['+', '#']);
            Subscription {
                route,
                matches_exports: matches_exports(setting, &route.filter),
                was_copied: session.is_copied(route),
                is_copied: false,
                is_supported,
                refusal: (!is_supported).then_some(reason::WILDCARD_SUBSCRIPTIONS_NOT_SUPPORTED),
            }
        };
        Subscriptions {
            version: remote.version,
            all: setting.from.iter().map(subscription).collect(),
            outdated: session.outdated(),
            unanswered: Vec::new(),
            has_requested_copies: false,
        }
    }

    /// Subscribes to the filters that don't have to wait.
    pub(super) fn begin(&mut self, output: &mut Vec<u8>) -> Result<(), RemoteError> {
        let version = self.version;
        self.subscribe(output, |one| one.safe_handling(version))?;
        // An old filter stays until its replacement is there. The broker handles other clients' messages between two packets.
        if self.all.iter().all(|one| one.was_copied || one.safe_handling(version).is_some()) {
            self.unsubscribe(output)?;
        }
        Ok(())
    }

    /// Requests the copies that have had to wait. Returns whether any copies were requested since the last call.
    pub(super) fn request_copies(&mut self, output: &mut Vec<u8>) -> Result<bool, RemoteError> {
        let version = self.version;
        self.subscribe(output, |one| one.awaits_copies(version).then_some(RetainHandling::Send))?;
        self.unsubscribe(output)?;
        Ok(std::mem::take(&mut self.has_requested_copies))
    }

    /// Subscribes to the refused filters again. Returns whether a filter has to wait for [`Subscriptions::request_copies`].
    pub(super) fn retry(&mut self, output: &mut Vec<u8>) -> Result<bool, RemoteError> {
        let version = self.version;
        self.subscribe(output, |one| one.refusal.and(one.safe_handling(version)))?;
        Ok(self.all.iter().any(|one| one.awaits_copies(version)))
    }

    /// Handles a SUBACK. Returns whether it accepts a filter that had been refused.
    pub(super) fn on_answer(&mut self, codes: &[u8]) -> bool {
        let mut has_recovered = false;
        for ((at, handling), code) in self.unanswered.drain(..).zip(codes) {
            let one = &mut self.all[at];
            if *code >= reason::UNSPECIFIED_ERROR {
                (one.refusal, one.is_copied) = (Some(*code), false);
            } else {
                has_recovered |= one.refusal.take().is_some();
                one.is_copied |= handling == RetainHandling::Send;
            }
        }
        has_recovered
    }

    pub(super) fn is_answered(&self) -> bool {
        self.unanswered.is_empty()
    }

    /// A refused filter, with the remote broker's code.
    pub(super) fn refused(&self) -> Option<(&'a str, u8)> {
        self.all.iter().find_map(|one| Some((one.route.filter.as_str(), one.refusal?)))
    }

    /// Whether [`Subscriptions::request_copies`] will ask for any.
    pub(super) fn awaits_copies(&self) -> bool {
        self.all.iter().any(|one| one.awaits_copies(self.version))
    }

    /// Whether it will ask for those of a filter whose messages the remote broker may have queued.
    pub(super) fn awaits_resumed_copies(&self) -> bool {
        self.all.iter().any(|one| one.is_resumed() && !one.is_copied)
    }

    /// Whether an earlier connection of this session has fetched the copy of this topic.
    pub(super) fn was_copied(&self, topic: &str) -> bool {
        self.all.iter().any(|one| one.was_copied && matches(&one.route.filter, topic))
    }

    /// How many copies of a remote topic [`Subscriptions::request_copies`] will ask for.
    pub(super) fn awaited_copies(&self, topic: &str) -> usize {
        self.all
            .iter()
            .filter(|one| one.awaits_copies(self.version) && matches(&one.route.filter, topic))
            .count()
    }

    /// Whether the remote broker has accepted a request for the copy of this topic.
    pub(super) fn is_copied(&self, topic: &str) -> bool {
        self.all.iter().any(|one| one.is_copied && matches(&one.route.filter, topic))
    }

    /// The entries whose copies the remote broker has sent.
    pub(super) fn copied(&self) -> Vec<&'a Route> {
        self.all.iter().filter(|one| one.is_copied).map(|one| one.route).collect()
    }

    fn unsubscribe(&mut self, output: &mut Vec<u8>) -> Result<(), RemoteError> {
        let outdated = std::mem::take(&mut self.outdated);
        let Some(id) = PacketId::new(UNSUBSCRIBE).filter(|_| !outdated.is_empty()) else { return Ok(()) };
        let filters: Vec<&str> = outdated.iter().map(String::as_str).collect();
        encode::unsubscribe(output, self.version, id, &filters).map_err(failed)
    }

    /// Subscribes to each filter for which `handling` returns an option.
    fn subscribe(
        &mut self,
        output: &mut Vec<u8>,
        handling: impl Fn(&Subscription<'a>) -> Option<RetainHandling>,
    ) -> Result<(), RemoteError> {
        let mut filters = Vec::new();
        for (at, one) in self.all.iter().enumerate() {
            let Some(retain_handling) = handling(one).filter(|_| one.is_supported) else { continue };
            // Without No Local, exported messages would come back.
            let options = SubscribeOptions {
                qos: QoS::AtLeastOnce,
                no_local: true,
                retain_as_published: true,
                retain_handling,
            };
            filters.push((one.route.filter.as_str(), options));
            self.unanswered.push((at, retain_handling));
            self.has_requested_copies |= retain_handling == RetainHandling::Send;
        }
        if filters.is_empty() {
            return Ok(());
        }
        encode::subscribe(output, self.version, SUBSCRIBE, None, &filters).map_err(failed)
    }
}
