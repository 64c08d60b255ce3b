//! Makes one attempt to deliver a mail to the recipients that don't have it yet.
//!
//! Invariants:
//! 1. A recipient that the server refuses or defers keeps no other recipient from getting the mail.
//! 2. A failed attempt returns its [`Progress`], and the next attempt continues from there.
//! 3. A node has at most [`CONNECTIONS_MAX`] connections to a server.
//!
//! Not here: when attempts are made (the interpreter), and the protocol (`smtp`).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use fleetline_expression::Value;
use fleetline_hub::log_limit::LogLimit;
use fleetline_outbound::AddressRule;
use fleetline_runtime::health::{Description, Finding, Outages};
use fleetline_workflow::Outcome;
use fleetline_workflow::connectors::Smtp;
use lettre::Address;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::Semaphore;

use super::mail::Letter;
use super::outcome::{Failure, done_with, for_interpreter};
use super::smtp::{LOGIN_REFUSED, REJECTED, Receipt, Session};
use crate::connections::smtp_port;

/// Exchange Online allows no more connections from one sender.
const CONNECTIONS_MAX: usize = 3;
/// Once somebody has the mail, deferred recipients are given up after this many attempts that reach nobody else. So a full
/// mailbox doesn't hold up the run for days.
const DEFERRALS_MAX: u32 = 10;
/// A little more than the longest pause of the default retry policy for mail.
const OUTAGE_KEPT: Duration = Duration::from_secs(33 * 60);

/// One attempt of a step that sends a mail.
pub(super) struct Mailing {
    pub(super) workflow: Arc<str>,
    pub(super) server: Smtp,
    pub(super) letter: Letter,
    /// The [`Progress`] of the earlier attempts, or null.
    pub(super) progress: Value,
    /// Whether the step's policy has retries.
    pub(super) is_retried: bool,
}

/// What the attempts of a step have achieved. It is stored in the run's journal as JSON.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Progress {
    accepted: Vec<String>,
    refused: Vec<Refusal>,
    deferrals: u32,
}

#[derive(PartialEq, Serialize, Deserialize)]
struct Refusal {
    address: String,
    reason: String,
}

impl Progress {
    fn is_settled(&self, address: &str) -> bool {
        self.accepted.iter().any(|known| known == address)
            || self.refused.iter().any(|known| known.address == address)
    }

    fn refuse(&mut self, address: String, reason: &str) {
        if !self.is_settled(&address) {
            self.refused.push(Refusal { address, reason: format!("{reason:.200}") });
        }
    }

    /// Notes the results of an attempt, and returns whether the step has succeeded.
    fn conclude(&mut self, receipt: Receipt, connection: Result<(), Failure>) -> Result<(), Failure> {
        let has_stalled = receipt.accepted.is_empty() && !self.accepted.is_empty() && connection.is_ok();
        self.deferrals = self.deferrals.saturating_add(has_stalled.into());
        self.accepted.extend(receipt.accepted.iter().map(Address::to_string));
        let mut deferral = None;
        for (address, failure) in receipt.rejected {
            if failure.is_transient && self.deferrals < DEFERRALS_MAX {
                deferral = Some(failure);
            } else {
                self.refuse(address.to_string(), &failure.message);
            }
        }
        connection?;
        match (deferral, self.refused.last()) {
            (Some(failure), _) => Err(failure),
            (None, Some(refusal)) if self.accepted.is_empty() => {
                Err(Failure::permanent(REJECTED, &refusal.reason))
            }
            (None, _) => Ok(()),
        }
    }
}

/// Sends the mails of one node.
pub(super) struct Mailer {
    /// The free connections of each server that is in use.
    servers: Mutex<BTreeMap<(String, u16), Weak<Semaphore>>>,
    outages: Outages,
    log: LogLimit,
}

impl Mailer {
    pub(super) fn new() -> Mailer {
        let outages = Outages::new("workflow-mail-waiting", |workflow, cause| {
            Description::new(
                format!("mail of the workflow {workflow} is waiting for another attempt: {cause}"),
                "check the mail server and the app's connection; `fleetline workflows show RUN --json` lists the failed attempts",
            )
        });
        Mailer {
            servers: Mutex::default(),
            outages: outages.forgotten_after(OUTAGE_KEPT),
            log: LogLimit::new(),
        }
    }

    pub(super) fn health_issues(&self) -> Vec<Finding> {
        self.outages.issues()
    }

    /// Makes the attempt. `own_name` is the hub's host name.
    pub(super) async fn send(&self, rule: &AddressRule, own_name: &str, mailing: Mailing) -> Outcome {
        let mut progress: Progress = serde_json::from_value(mailing.progress.to_serde()).unwrap_or_default();
        for address in &mailing.letter.malformed {
            progress.refuse(address.clone(), "this is not a mail address");
        }
        let mut recipients = mailing.letter.message.envelope().to().to_vec();
        recipients.sort();
        recipients.dedup();
        recipients.retain(|address| !progress.is_settled(address.as_ref()));

        let mut receipt = Receipt::default();
        let connection = self.converse(rule, own_name, &mailing, &recipients, &mut receipt).await;
        let result = progress.conclude(receipt, connection);
        self.report(&mailing, &progress, &result);
        match result {
            Ok(()) => {
                let body = json!({ "accepted": progress.accepted, "refused": progress.refused });
                Outcome::response(done_with(body.into()))
            }
            Err(failure) => {
                let mut outcome = for_interpreter(Err(failure));
                if progress != Progress::default() {
                    outcome.outputs.insert("body", json!(progress));
                }
                outcome
            }
        }
    }

    /// Adds to `receipt`, which stays valid if the connection fails.
    async fn converse(
        &self,
        rule: &AddressRule,
        own_name: &str,
        mailing: &Mailing,
        recipients: &[Address],
        receipt: &mut Receipt,
    ) -> Result<(), Failure> {
        if recipients.is_empty() {
            return Ok(());
        }
        let Mailing { server, letter, .. } = mailing;
        let _permit = self.connections(server).acquire_owned().await;
        let mut session = Session::open(rule, server, own_name).await?;
        let sender = letter.message.envelope().from();
        for group in recipients.chunks(if letter.personalize.is_some() { 1 } else { recipients.len() }) {
            let content = match &letter.personalize {
                Some(personalize) => personalize(&group[0])?.formatted(),
                None => letter.message.formatted(),
            };
            let part = session.send(sender, group, &content).await?;
            receipt.accepted.extend(part.accepted);
            receipt.rejected.extend(part.rejected);
        }
        session.close().await;
        Ok(())
    }

    fn connections(&self, server: &Smtp) -> Arc<Semaphore> {
        let mut servers = self.servers.lock();
        servers.retain(|_, connections| connections.strong_count() > 0);
        let known = servers.entry((server.host.to_ascii_lowercase(), smtp_port(server))).or_default();
        known.upgrade().unwrap_or_else(|| {
            let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
            *known = Arc::downgrade(&connections);
            connections
        })
    }

    /// Leaves out the server's replies, which can quote addresses and content.
    fn report(&self, mailing: &Mailing, progress: &Progress, result: &Result<(), Failure>) {
        let (workflow, host) = (&*mailing.workflow, mailing.server.host.as_str());
        match result {
            Err(failure) if failure.is_transient && mailing.is_retried => {
                let problem = match failure.code {
                    REJECTED if failure.message.starts_with(LOGIN_REFUSED) => "refuses the login",
                    REJECTED => "defers it",
                    _ => "can't be reached",
                };
                self.outages.part_failed(workflow, host, format_args!("the server {host} {problem}"));
            }
            _ => self.outages.part_succeeded(workflow, host),
        }
        if result.is_ok()
            && !progress.refused.is_empty()
            && let Some(suppressed) = self.log.allow(workflow)
        {
            let refused = progress.refused.len();
            tracing::warn!(workflow, refused, suppressed, "a mail has not reached all of its recipients");
        }
    }
}

#[cfg(test)]
mod tests;
