//! A device that receives its commands under locks. It completes or rejects most commands, abandons some, and lets the
//! locks of the rest expire.

use std::time::Duration;

use fleetline_devices::{LockCommand, Op, Settle, SettleCommand};
use tokio::time::sleep;

use super::history::{Locked, Settled, Span};
use super::{Answer, Clients};
use crate::rng::Rng;

/// The lock duration is short, so that locks expire while their holders are still active.
pub(super) const LOCK_MS: u64 = 1500;

/// Receives commands of all devices until the run stops.
pub(super) async fn run(clients: Clients, number: u64) {
    let mut rng = clients.rng(2300 + number);
    while !clients.stopped() {
        receive_command(&clients, &mut rng).await;
        sleep(Duration::from_millis(1 + rng.below(60))).await;
    }
}

async fn receive_command(clients: &Clients, rng: &mut Rng) {
    let key = clients.any_key(rng);
    let device = clients.any_replica(rng).map(|partition| partition.devices().device(&key));
    let Some(Ok(Some(row))) = device else { return };
    let token = clients.history.borrow_mut().value();
    let invoked = clients.history.borrow_mut().tick();
    let from_ms = clients.now_ms();
    let auth_version = row.auth_version;
    let lock = LockCommand { key: key.clone(), auth_version, token: token.clone(), lock_ms: LOCK_MS };
    let reply = match clients.change(rng, Op::LockCommand(lock)).await {
        Answer::Done { reply, .. } => reply,
        Answer::Unknown => {
            *clients.history.borrow_mut().unknown_locks.entry(key.device).or_default() += 1;
            return;
        }
        Answer::Refused(_) | Answer::NotDone => return,
    };
    let Some(command) = reply.command else { return };
    let id = command.message_id;
    {
        let mut history = clients.history.borrow_mut();
        let span = history.span(invoked);
        let ms = (from_ms, clients.now_ms());
        history.receivers.insert(id.clone(), key.device.clone());
        history.locked.push(Locked { id: id.clone(), token: token.clone(), span, ms });
    }
    let given_back = clients.cluster.options.given_back;
    let how = match rng.below(8) {
        draw if draw < given_back => Settle::Abandon,
        2..6 => Settle::Complete,
        6 => Settle::Reject,
        _ => return,
    };
    // The device sometimes settles after the lock has expired.
    sleep(Duration::from_millis(if given_back > 4 { 1 } else { rng.below(LOCK_MS + 300) })).await;
    let settle = SettleCommand {
        key,
        token: token.clone(),
        settle: how as i32,
        auth_version,
        ..SettleCommand::default()
    };
    let invoked = clients.history.borrow_mut().tick();
    let requested_ms = clients.now_ms();
    let answer = clients.change(rng, Op::SettleCommand(settle)).await;
    let mut history = clients.history.borrow_mut();
    let completed = match answer {
        Answer::Done { .. } => Some(history.tick()),
        Answer::Unknown => None,
        Answer::Refused(_) | Answer::NotDone => return,
    };
    history.settled.push(Settled { id, token, how, span: Span { invoked, completed }, requested_ms });
}
