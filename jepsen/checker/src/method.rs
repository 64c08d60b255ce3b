//! Direct methods (P14): a call reaches its device at most once, and its answer is its own.
//!
//! A service records a `call` with a number that nobody else uses (`key`) and the hash of the answer that it
//! was given (`value`). A device records `called` with the same number each time one reaches it, and the hash
//! of what it answers, which must be another one for each call.
//!
//! Checked, per call:
//! 1. It reaches the device once at the most, however it ended.
//! 2. A call that reaches a device was made by somebody before, and not refused for good.
//! 3. An answer is the one that the device gave to this call, and no other.
//!
//! A call with an unknown outcome may reach its device later, or never.

use crate::history::{History, Kind, Record};
use crate::sort::sorted_by;
use crate::verdict::{Found, Verdict, Violation, ViolationKind};

/// The minimum that a history of methods must contain to be meaningful.
#[derive(Clone, Copy, Debug)]
pub struct MethodRules {
    /// Fewer answered calls than this are vacuous. Default 1.
    pub answered_min: u64,
}

impl Default for MethodRules {
    fn default() -> MethodRules {
        MethodRules { answered_min: 1 }
    }
}

/// Checks every method call in `history` (P14).
pub fn check_methods(history: &History, rules: &MethodRules) -> Verdict {
    if let Some(unknown) = history.impossible() {
        return unknown;
    }
    if let Some(invalid) = Verdict::of(method_violations(history)) {
        return invalid;
    }
    let answered = history.confirmed(&[Kind::Call]);
    Verdict::enough(answered, rules.answered_min, "calls were answered").unwrap_or(Verdict::Valid)
}

/// All violations that were found, at most 16 of each kind.
pub fn method_violations(history: &History) -> Vec<Violation> {
    let records = history.records();
    let ops = sorted_by(history, |r| matches!(r.kind, Kind::Call | Kind::Called), |r| r.key);
    let mut found = Found::default();
    for one in ops.chunk_by(|&a, &b| records[a as usize].key == records[b as usize].key) {
        let of_kind = |kind| one.iter().map(|&i| records[i as usize]).filter(move |r| r.kind == kind);
        let reached: Vec<Record> = of_kind(Kind::Called).collect();
        check_call(of_kind(Kind::Call).next(), &reached, &mut found);
    }
    found.into_vec()
}

/// Checks one call against everything that reached a device under its number.
fn check_call(call: Option<Record>, reached: &[Record], found: &mut Found) {
    if let [first, second, ..] = reached {
        let message = format!("one call reached its device {} times", reached.len());
        found.add(ViolationKind::CalledTwice, vec![*first, *second], message);
    }
    let Some(call) = call else {
        let message = "a device was called by nobody".to_owned();
        found.add(ViolationKind::PhantomCall, reached[..1].to_vec(), message);
        return;
    };
    for device in reached {
        if device.complete < call.invoke {
            let message = "a call reached its device before anybody made it".to_owned();
            found.add(ViolationKind::PhantomCall, vec![*device, call], message);
        } else if !call.may_have_happened() {
            let message = "a call that was refused reached its device".to_owned();
            found.add(ViolationKind::PhantomCall, vec![call, *device], message);
        }
    }
    let own = |device: &&Record| device.value == call.value && device.invoke <= call.complete;
    if call.is_ok() && !reached.iter().any(|device| own(&device)) {
        let message = "a call was answered with what its device hadn't said to it".to_owned();
        let ops = std::iter::once(call).chain(reached.first().copied()).collect();
        found.add(ViolationKind::WrongAnswer, ops, message);
    }
}
