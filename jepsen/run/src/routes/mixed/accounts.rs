//! Compares the messages that the mixed fleet has sent with those at the destinations and among the dead letters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use serde::Serialize;
use serde_json::Value;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Endpoint {
    Hook,
    Db,
}

impl Endpoint {
    pub(super) const ALL: [Endpoint; 2] = [Endpoint::Hook, Endpoint::Db];

    pub(super) fn name(self) -> &'static str {
        match self {
            Endpoint::Hook => "hook",
            Endpoint::Db => "db",
        }
    }
}

/// The number of a device, and that of its message.
pub(super) type MessageId = (i64, i64);
pub(super) type Ledger = BTreeMap<MessageId, Sent>;

/// The wall clock, which PostgreSQL reads too.
pub(super) fn now_ms() -> f64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64() * 1000.0
}

/// One attempt of a device.
#[derive(Clone, Copy)]
pub(super) struct Sent {
    pub(super) sent_ms: f64,
    /// Without an acknowledgement, the hub may store the message at any later time, or never.
    pub(super) is_acknowledged: bool,
    /// Where the twin of that time sends it; `None` if that depends on the version of the routes.
    pub(super) endpoint: Option<Endpoint>,
    /// The destinations never accept it.
    pub(super) is_refused: bool,
    /// It causes server errors, so the webhook may get it after later messages.
    pub(super) is_suspect: bool,
    pub(super) is_of_good_device: bool,
}

/// A row, the first accepted request for a message, or a dead letter.
#[derive(Clone, Copy)]
pub(super) struct Found {
    pub(super) id: MessageId,
    pub(super) endpoint: Endpoint,
    /// `None` for a dead letter.
    pub(super) arrived_ms: Option<f64>,
}

impl Found {
    /// Reads a message in the webhook's format `json`, which dead letters have too.
    pub(super) fn of_event(event: &Value, endpoint: Endpoint, arrived_ms: Option<f64>) -> Found {
        let number = |name: &str| event["body"][name].as_i64().unwrap_or(-1);
        Found { id: (number("sender"), number("n")), endpoint, arrived_ms }
    }
}

/// The outcomes of the messages.
#[derive(Debug, Default, Serialize)]
pub(super) struct Accounts {
    pub(super) acknowledged: usize,
    pub(super) delivered: usize,
    pub(super) dead_letters: usize,
    pub(super) waited_for_repair: usize,
    /// The delays of the good devices, from the start of the request until the arrival.
    pub(super) delay_ms_p50: f64,
    pub(super) delay_ms_p99: f64,
    /// This count and the later counts must be zero.
    pub(super) missing: usize,
    /// In a report, this is the count from before the repair.
    pub(super) missing_of_good_devices: usize,
    pub(super) waiting: usize,
    pub(super) duplicated: usize,
    pub(super) never_sent: usize,
    pub(super) misrouted: usize,
    pub(super) out_of_order: usize,
    pub(super) wrong_dead_letters: usize,
}

impl Accounts {
    /// `found` has the arrivals of each endpoint in their order.
    pub(super) fn of(ledger: &Ledger, found: &[Found]) -> Accounts {
        let mut accounts = Accounts::default();
        let (mut seen, mut latest, mut delays) = (BTreeSet::new(), BTreeMap::new(), Vec::new());
        for &Found { id, endpoint, arrived_ms } in found {
            let Some(sent) = ledger.get(&id) else {
                accounts.never_sent += 1;
                continue;
            };
            accounts.duplicated += usize::from(!seen.insert(id));
            accounts.wrong_dead_letters += usize::from(arrived_ms.is_none() && !sent.is_refused);
            if !sent.is_acknowledged {
                continue;
            }
            accounts.misrouted += usize::from(sent.endpoint.is_some_and(|expected| expected != endpoint));
            let Some(arrived_ms) = arrived_ms else {
                accounts.dead_letters += 1;
                continue;
            };
            accounts.delivered += 1;
            if !sent.is_suspect || endpoint != Endpoint::Hook {
                let previous = latest.insert((endpoint, id.0), id.1);
                accounts.out_of_order += usize::from(previous > Some(id.1));
            }
            if sent.is_of_good_device {
                delays.push(arrived_ms - sent.sent_ms);
            }
        }
        for (id, sent) in ledger.iter().filter(|(_, sent)| sent.is_acknowledged) {
            accounts.acknowledged += 1;
            if !seen.contains(id) {
                accounts.missing += 1;
                accounts.missing_of_good_devices += usize::from(sent.is_of_good_device);
            }
        }
        delays.sort_by(f64::total_cmp);
        let percentile = |percent: usize| delays.get(delays.len() * percent / 100).copied().unwrap_or(0.0);
        Accounts { delay_ms_p50: percentile(50).round(), delay_ms_p99: percentile(99).round(), ..accounts }
    }

    pub(super) fn is_exact(&self) -> bool {
        let lacking = self.missing + self.missing_of_good_devices + self.waiting;
        let wrong = self.duplicated + self.never_sent + self.misrouted + self.out_of_order;
        lacking + wrong + self.wrong_dead_letters == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_fault_is_found() {
        let good = Sent {
            sent_ms: 0.0,
            is_acknowledged: true,
            endpoint: Some(Endpoint::Db),
            is_refused: false,
            is_suspect: false,
            is_of_good_device: true,
        };
        let refused = Sent { is_refused: true, ..good };
        let unknown = Sent { is_acknowledged: false, ..good };
        let ledger = Ledger::from([((0, 0), good), ((0, 1), good), ((0, 2), refused), ((0, 3), unknown)]);
        let row = |n| Found { id: (0, n), endpoint: Endpoint::Db, arrived_ms: Some(5.0) };
        let dead = |n| Found { arrived_ms: None, ..row(n) };
        let is_exact = |found: &[Found]| Accounts::of(&ledger, found).is_exact();
        assert!(is_exact(&[row(0), row(1), dead(2)]) && is_exact(&[row(3), row(0), row(1), dead(2)]));
        let elsewhere = Found { endpoint: Endpoint::Hook, ..row(1) };
        let faults = [
            ("missing", vec![row(0), row(1)]),
            ("duplicated", vec![row(0), row(1), row(1), dead(2)]),
            ("never sent", vec![row(0), row(1), dead(2), row(4)]),
            ("misrouted", vec![row(0), elsewhere, dead(2)]),
            ("out of order", vec![row(1), row(0), dead(2)]),
            ("a wrong dead letter", vec![row(0), dead(1), dead(2)]),
        ];
        for (fault, found) in faults {
            assert!(!is_exact(&found), "{fault}");
        }
    }
}
