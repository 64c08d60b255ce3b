//! The service of the long-lived devices: it changes their desired properties and calls their methods.
//!
//! Every request has a number of its own in its values, so a device that misses one change has other properties than the hub.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fleetline_checker::operations::{MethodCall, Millis};
use fleetline_cli::Call;
use futures::future::join_all;
use http::Method;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::Shared;
use crate::devices::{Answer, Asker};

/// The simultaneous patches of a burst.
pub(super) const BURST: usize = 12;
/// The changes that each device gets in turn. Each replacement removes what the changes before it have added.
pub(super) const CHANGES: [Change; 8] = [
    Change::Add,
    Change::Replace,
    Change::Burst,
    Change::Add,
    Change::Remove,
    Change::MixedBurst,
    Change::LargeBurst,
    Change::Replace,
];
/// The pause between two devices.
const CHANGE_INTERVAL: Duration = Duration::from_millis(80);
const CALL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
pub(super) enum Change {
    /// A patch that adds properties at three levels.
    Add,
    /// A patch that removes some of them.
    Remove,
    /// A replacement that leaves them out, and turns an object into a number.
    Replace,
    /// Simultaneous patches of different properties.
    Burst,
    /// Simultaneous additions, removals and replacements.
    MixedBurst,
    /// Two simultaneous patches of 20 KB.
    LargeBurst,
}

impl Change {
    /// The requests that are sent at once, with the numbers from `n` on.
    fn requests(self, n: usize) -> Vec<(Method, Value)> {
        let patch = |desired: Value| (Method::PATCH, desired);
        match self {
            Change::Add => {
                let nested = json!({ "extra": n, "inner": { "n": n, "extra": [n] } });
                vec![patch(json!({ "extra": n, "shape": { "n": n }, "nested": nested }))]
            }
            Change::Remove => {
                vec![patch(json!({ "extra": null, "nested": { "inner": { "n": n, "extra": null } } }))]
            }
            Change::Replace => vec![(Method::PUT, json!({ "shape": n, "nested": { "inner": { "n": n } } }))],
            Change::Burst => {
                (0..BURST).map(|at| patch(json!({ "burst": { format!("k{at}"): n + at } }))).collect()
            }
            Change::MixedBurst => {
                let kinds = [Change::Add, Change::Remove, Change::Replace];
                (0..BURST).flat_map(|at| kinds[at % kinds.len()].requests(n + at)).collect()
            }
            Change::LargeBurst => {
                // A string may have at most 4 KiB.
                let large = |n: usize| {
                    let text = format!("{n:04000}");
                    patch(json!({ "large": { "a": text, "b": text, "c": text, "d": text, "e": text } }))
                };
                vec![large(n), large(n + 1)]
            }
        }
    }
}

/// Changes one device's twin after the other, again and again. It needs [`BURST`] askers.
pub(super) async fn change_twins(shared: Arc<Shared>, mut askers: Vec<Asker>) {
    let mut number = 0;
    loop {
        let round = shared.rounds.load(Ordering::Relaxed);
        for (device, plan) in shared.plans.iter().enumerate() {
            sleep(CHANGE_INTERVAL).await;
            let has_fault = shared.observed.lock().faults.iter().any(|fault| fault.to == Millis::MAX);
            if plan.is_quiet && has_fault {
                continue;
            }
            let requests = CHANGES[(round + device) % CHANGES.len()].requests(number);
            number += BURST;
            // Single requests take turns among the nodes.
            askers.rotate_left(1);
            let mut sending = Vec::new();
            for (asker, (method, desired)) in askers.iter_mut().zip(requests) {
                sending.push(change_twin(&shared, device, asker, method, desired));
            }
            join_all(sending).await;
        }
        shared.rounds.fetch_add(1, Ordering::Relaxed);
    }
}

/// Makes one attempt, and records the desired properties in the hub's answer.
async fn change_twin(shared: &Shared, device: usize, asker: &mut Asker, method: Method, desired: Value) {
    let id = shared.plans[device].login.device.as_str();
    let call = Call::new(method, &["twins", id]).json(&json!({ "properties": { "desired": desired } }));
    let Answer::Done(reply) = asker.ask(call).await else { return };
    let twin = reply.json().unwrap_or_default();
    shared.record(device, |device| device.desired.extend(shared.parse(&twin["properties"]["desired"]).ok()));
}

/// Calls a method of one device, again and again.
pub(super) async fn call_methods(shared: Arc<Shared>, device: usize, mut asker: Asker) {
    let id = shared.plans[device].login.device.as_str();
    for number in 0..=u64::MAX {
        sleep(CALL_INTERVAL).await;
        let body = json!({ "methodName": "echo", "payload": number, "responseTimeoutInSeconds": 5 });
        let call = Call::new(Method::POST, &["twins", id, "methods"]).json(&body);
        let from = shared.now();
        let error = match asker.ask(call).await {
            Answer::Done(reply) => {
                let answer = reply.json().unwrap_or_default();
                (answer["payload"] != number).then(|| format!("call {number} got the answer {answer}"))
            }
            Answer::Refused(status) => Some(format!("status {status}")),
            Answer::Unknown => Some("no answer".to_owned()),
        };
        shared.record(device, |device| device.calls.push(MethodCall { from, to: shared.now(), error }));
    }
}
