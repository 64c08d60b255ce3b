//! The topic filters of a device's session, and the rows in which its leader stores them.
//!
//! A *standard* filter is spelled as the SDKs spell it ([`parse_filter`]). Any *other* filter is granted for the device's own
//! topics that it matches ([`overlapping`]).
//!
//! Callers of methods read only standard filters from the rows. So the rows hold:
//! - each other filter, as the client sent it;
//! - the standard filter of each subscription that some filter overlaps, with the highest QoS among those filters;
//! - [`EXPLICIT`] and a standard filter, if the client holds that filter itself although another filter overlaps it too.

use fleetline_devices::SubscriptionRow;
use fleetline_devices::level_limits::{SUBSCRIPTIONS_MAX, TEXT_BYTES_MAX};
use fleetline_iothub::names::Identity;
use fleetline_iothub::topics::{Subscription, overlapping, parse_filter, write_filter};
use fleetline_mqtt::QoS;
use fleetline_topics::matching::matches;

/// No granted filter begins with this, because it matches no topic of a device.
const EXPLICIT: &str = "$explicit/";

/// Why a filter isn't granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// It matches no topic that the hub sends to this device.
    NoOwnTopic,
    /// It is too long, or the session has too many filters.
    Limit,
}

#[derive(Clone, Debug, PartialEq)]
struct Other {
    filter: String,
    qos: u8,
    overlaps: Vec<Subscription>,
}

/// The filters that a device holds, with their granted QoS.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Subscriptions {
    standard: [Option<u8>; Subscription::ALL.len()],
    others: Vec<Other>,
}

impl Subscriptions {
    /// Reads the rows of a session.
    pub(crate) fn from_rows(rows: &[SubscriptionRow], identity: Identity<'_>) -> Subscriptions {
        let qos = |row: &SubscriptionRow| u8::from(row.qos > 0);
        let mut read = Subscriptions::default();
        for row in rows.iter().filter(|row| parse_filter(&row.filter, identity).is_err()) {
            read.insert(&row.filter, qos(row), identity);
        }
        for row in rows {
            let explicit = row.filter.strip_prefix(EXPLICIT);
            if let Ok(kind) = parse_filter(explicit.unwrap_or(&row.filter), identity)
                && (explicit.is_some() || read.others_qos(kind).is_none())
            {
                read.standard[kind as usize] = Some(qos(row));
            }
        }
        read
    }

    fn rows(&self, identity: Identity<'_>) -> Vec<SubscriptionRow> {
        let row = |filter: String, qos: u8| SubscriptionRow { filter, qos: qos.into() };
        let mut rows: Vec<_> = self.others.iter().map(|other| row(other.filter.clone(), other.qos)).collect();
        for kind in Subscription::ALL {
            let own = self.standard[kind as usize];
            let others = self.others_qos(kind);
            let Some(highest) = own.max(others) else { continue };
            let mut filter = String::new();
            write_filter(&mut filter, kind, identity);
            if let (Some(own), Some(_)) = (own, others) {
                rows.push(row(format!("{EXPLICIT}{filter}"), own));
            }
            rows.push(row(filter, highest));
        }
        rows
    }

    /// The rows to write and the rows to remove, so that the leader has `next` instead of `self`.
    pub(crate) fn changes(
        &self,
        next: &Subscriptions,
        identity: Identity<'_>,
    ) -> (Vec<SubscriptionRow>, Vec<String>) {
        let old = self.rows(identity);
        let new = next.rows(identity);
        let gone = old.iter().filter(|row| new.iter().all(|kept| kept.filter != row.filter));
        let remove = gone.map(|row| row.filter.clone()).collect();
        (new.into_iter().filter(|row| !old.contains(row)).collect(), remove)
    }

    /// Adds a filter, or changes its QoS. A refused filter changes nothing.
    pub(crate) fn subscribe(&mut self, filter: &str, qos: u8, identity: Identity<'_>) -> Result<(), Refusal> {
        let mut next = self.clone();
        if !next.insert(filter, qos, identity) {
            return Err(Refusal::NoOwnTopic);
        }
        if filter.len() > TEXT_BYTES_MAX || next.rows(identity).len() > SUBSCRIPTIONS_MAX {
            return Err(Refusal::Limit);
        }
        *self = next;
        Ok(())
    }

    /// Returns whether the filter matches any of the device's topics.
    fn insert(&mut self, filter: &str, qos: u8, identity: Identity<'_>) -> bool {
        if let Ok(kind) = parse_filter(filter, identity) {
            self.standard[kind as usize] = Some(qos);
            return true;
        }
        let overlaps = overlapping(filter, identity);
        if overlaps.is_empty() {
            return false;
        }
        self.others.retain(|other| other.filter != filter);
        self.others.push(Other { filter: filter.to_owned(), qos, overlaps });
        true
    }

    /// Removes a filter. Returns whether the device held it.
    pub(crate) fn unsubscribe(&mut self, filter: &str, identity: Identity<'_>) -> bool {
        if let Ok(kind) = parse_filter(filter, identity) {
            return self.standard[kind as usize].take().is_some();
        }
        let held = self.others.iter().position(|other| other.filter == filter);
        held.map(|at| self.others.remove(at)).is_some()
    }

    fn others_qos(&self, kind: Subscription) -> Option<u8> {
        self.others.iter().filter(|other| other.overlaps.contains(&kind)).map(|other| other.qos).max()
    }

    /// The highest QoS with which the device takes any topic of these subscriptions.
    pub(crate) fn qos_of(&self, kinds: &[Subscription]) -> Option<QoS> {
        let granted = |kind: &Subscription| self.standard[*kind as usize].max(self.others_qos(*kind));
        kinds.iter().filter_map(granted).max().map(to_qos)
    }

    /// The QoS with which the device takes `topic`, which is a topic of `kind`.
    pub(crate) fn qos_for(&self, kind: Subscription, topic: &str) -> Option<QoS> {
        let matching = self.others.iter().filter(|other| matches(&other.filter, topic));
        matching.map(|other| other.qos).chain(self.standard[kind as usize]).max().map(to_qos)
    }
}

fn to_qos(granted: u8) -> QoS {
    if granted == 0 { QoS::AtMostOnce } else { QoS::AtLeastOnce }
}

#[cfg(test)]
mod tests {
    use fleetline_iothub::topics::METHODS_FILTER;

    use super::*;

    const DEVICE: Identity<'_> = Identity { device: "d", module: None };

    fn holding(filters: &[(&str, u8)]) -> Subscriptions {
        let mut held = Subscriptions::default();
        for (filter, qos) in filters {
            held.subscribe(filter, *qos, DEVICE).unwrap();
        }
        held
    }

    /// Every combination survives a reconnect, and a caller of a method finds a standard filter for all that it overlaps.
    #[test]
    fn rows_keep_the_filters() {
        let filters = [
            (METHODS_FILTER, 0),
            ("$iothub/#", 1),
            ("$iothub/twin/res/#", 1),
            ("$iothub/twin/res/200/#", 0),
            ("devices/+/messages/devicebound/#", 0),
            ("devices/d/messages/devicebound/#", 1),
        ];
        for set in 0..1 << filters.len() {
            let chosen = filters.iter().enumerate().filter(|(at, _)| set & (1 << at) != 0);
            let held = holding(&chosen.map(|(_, filter)| *filter).collect::<Vec<_>>());
            let mut rows = held.rows(DEVICE);
            assert_eq!(Subscriptions::from_rows(&rows, DEVICE), held, "{rows:?}");
            rows.retain(|row| parse_filter(&row.filter, DEVICE).is_ok());
            for kind in Subscription::ALL {
                assert_eq!(Subscriptions::from_rows(&rows, DEVICE).qos_of(&[kind]), held.qos_of(&[kind]));
            }
        }
    }

    #[test]
    fn filters_beyond_the_limits_change_nothing() {
        let method = |name: &str| format!("$iothub/methods/POST/{name}/#");
        let mut held = Subscriptions::default();
        assert_eq!(held.subscribe(&method(&"x".repeat(TEXT_BYTES_MAX)), 0, DEVICE), Err(Refusal::Limit));
        for number in 1..SUBSCRIPTIONS_MAX {
            held.subscribe(&method(&number.to_string()), 0, DEVICE).unwrap();
        }
        let full = held.clone();
        assert_eq!(held.subscribe(&method("more"), 0, DEVICE), Err(Refusal::Limit));
        assert_eq!(held, full);
        assert_eq!(held.subscribe(&method("1"), 1, DEVICE), Ok(()));
    }
}
