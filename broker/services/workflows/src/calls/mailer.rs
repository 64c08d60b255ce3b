//! Makes one attempt to deliver a mail to the recipients that don't have it yet.
//!
//! Invariants:
//! 1. A recipient that the server refuses or defers keeps no other recipient from getting the mail.
//! 2. A failed attempt returns its [`Progress`], and the next attempt continues from there.
//! 3. A node has at most [`CONNECTIONS_MAX`] connections to a server. It keeps them open only while mails wait.
//!
//! Not here: when attempts are made (the interpreter), the protocol (`smtp`), and which failures are retried (`mail_error`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use fleetline_expression::Value;
use fleetline_hub::log_limit::LogLimit;
use fleetline_outbound::{AddressRule, Pool};
use fleetline_runtime::health::{Description, Finding, Outages};
use fleetline_workflow::Outcome;
use fleetline_workflow::connectors::{OAuth, Smtp};
use lettre::Address;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::Semaphore;

use super::http_action::Web;
use super::mail::Letter;
use super::mail_error::{Cause, MailError, REJECTED};
use super::oauth::Grant;
use super::outcome::{Failure, done_with, for_interpreter};
use super::smtp::{Receipt, Session};
use crate::connections::smtp_port;

/// Exchange Online allows no more connections from one sender.
const CONNECTIONS_MAX: usize = 3;
/// Once somebody has the mail, recipients whose mailbox defers it are given up after this many attempts that reach nobody
/// else. So a full mailbox doesn't hold up the run for days.
const DEFERRALS_MAX: u32 = 10;
/// A little more than the longest pause of the default retry policy for mail.
const OUTAGE_KEPT: Duration = Duration::from_secs(33 * 60);
/// The audience of Microsoft 365's mail servers, for client credentials without a scope.
const DEFAULT_AUDIENCE: &str = "https://outlook.office365.com";

/// A mail server, and how to log in.
#[derive(Clone, PartialEq)]
pub(super) struct Account {
    pub(super) server: Smtp,
    /// The connection that the field `oauth` names.
    pub(super) client: Option<OAuth>,
}

/// What an attempt needs of its node.
#[derive(Clone, Copy)]
pub(super) struct Node<'a> {
    pub(super) rule: &'a AddressRule,
    pub(super) web: &'a Web,
    /// The hub's host name.
    pub(super) own_name: &'a str,
}

impl Account {
    /// Connects and logs in. If the server refuses a token, which may have expired early, this tries a new token once.
    async fn open(&self, node: Node<'_>) -> Result<Session, MailError> {
        let Node { rule, web, own_name } = node;
        let Some(client) = &self.client else {
            return Session::open(rule, &self.server, None, own_name).await;
        };
        // An operator can correct the client, so no refusal of the token endpoint is final.
        let no_token = |failure| MailError::new(Cause::NoToken, Failure { is_transient: true, ..failure });
        let grant = Grant::of_connection(client, DEFAULT_AUDIENCE).map_err(no_token)?;
        let token = web.token(&grant).await.map_err(no_token)?;
        match Session::open(rule, &self.server, Some(&token), own_name).await {
            Err(error) if error.cause == Cause::Login => web.forget_token(&grant),
            opened => return opened,
        }
        let token = web.token(&grant).await.map_err(no_token)?;
        Session::open(rule, &self.server, Some(&token), own_name).await
    }
}

/// One attempt of a step that sends a mail.
pub(super) struct Mailing {
    pub(super) workflow: Arc<str>,
    pub(super) account: Account,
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
    fn conclude(&mut self, receipt: Receipt, connection: Result<(), MailError>) -> Result<(), MailError> {
        let is_of_mailbox = |error: &MailError| error.cause == Cause::Recipient;
        let has_stalled = receipt.accepted.is_empty()
            && !self.accepted.is_empty()
            && connection.is_ok()
            && receipt.rejected.iter().any(|(_, error)| is_of_mailbox(error));
        self.deferrals = self.deferrals.saturating_add(has_stalled.into());
        self.accepted.extend(receipt.accepted.iter().map(Address::to_string));
        let mut deferral = None;
        for (address, error) in receipt.rejected {
            if error.failure.is_transient && !(is_of_mailbox(&error) && self.deferrals >= DEFERRALS_MAX) {
                deferral = Some(error);
            } else {
                self.refuse(address.to_string(), &error.failure.message);
            }
        }
        connection?;
        match (deferral, self.refused.last()) {
            (Some(error), _) => Err(error),
            (None, Some(refusal)) if self.accepted.is_empty() => {
                Err(MailError::new(Cause::Recipient, Failure::permanent(REJECTED, &refusal.reason)))
            }
            (None, _) => Ok(()),
        }
    }
}

/// The connections to one server. Each attempt that uses them or waits for them holds a reference.
struct Connections {
    free: Semaphore,
    idle: Pool<(Account, Session)>,
}

/// Sends the mails of one node.
pub(super) struct Mailer {
    /// The servers that are in use.
    servers: Mutex<BTreeMap<(String, u16), Weak<Connections>>>,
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

    /// Makes the attempt.
    pub(super) async fn send(&self, node: Node<'_>, mailing: Mailing) -> Outcome {
        let mut progress: Progress = serde_json::from_value(mailing.progress.to_serde()).unwrap_or_default();
        for address in &mailing.letter.malformed {
            progress.refuse(address.clone(), "this is not a mail address");
        }
        let mut recipients = mailing.letter.message.envelope().to().to_vec();
        recipients.sort();
        recipients.dedup();
        recipients.retain(|address| !progress.is_settled(address.as_ref()));

        let mut receipt = Receipt::default();
        let connection = self.converse(node, &mailing, &recipients, &mut receipt).await;
        let result = progress.conclude(receipt, connection);
        self.report(&mailing, &progress, &result);
        match result {
            Ok(()) => {
                let body = json!({ "accepted": progress.accepted, "refused": progress.refused });
                Outcome::response(done_with(body.into()))
            }
            Err(error) => {
                let mut outcome = for_interpreter(Err(error.failure));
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
        node: Node<'_>,
        mailing: &Mailing,
        recipients: &[Address],
        receipt: &mut Receipt,
    ) -> Result<(), MailError> {
        if recipients.is_empty() {
            return Ok(());
        }
        let Mailing { account, letter, .. } = mailing;
        let connections = self.connections(&account.server);
        let _permit = connections.free.acquire().await;
        let mut lease = match connections.idle.take(&(), |(owner, _)| *owner == *account) {
            Some(lease) => lease,
            None => connections.idle.lease((), (account.clone(), Box::pin(account.open(node)).await?)),
        };
        let sender = letter.message.envelope().from();
        let group_size = if letter.personalize.is_some() { 1 } else { recipients.len() };
        let mut groups: VecDeque<Vec<Address>> = recipients.chunks(group_size).map(<[_]>::to_vec).collect();
        while let Some(group) = groups.pop_front() {
            let content = match &letter.personalize {
                Some(personalize) => personalize(&group[0])?.formatted(),
                None => letter.message.formatted(),
            };
            let mut addressed = lease.1.address(sender, &group, &content).await;
            // Servers end a session after some mails, or when its token expires.
            if addressed.is_err() && lease.1.is_used {
                drop(lease);
                lease = connections.idle.lease((), (account.clone(), Box::pin(account.open(node)).await?));
                addressed = lease.1.address(sender, &group, &content).await;
            }
            let Receipt { accepted, rejected } = addressed?;
            receipt.rejected.extend(rejected);
            if accepted.is_empty() {
                continue;
            }
            match lease.1.transfer(&content).await {
                Ok(()) => receipt.accepted.extend(accepted),
                Err(error) if !error.is_reply() => return Err(error),
                // The reply to the content doesn't tell which recipient it blames.
                Err(error) if error.cause == Cause::Recipient && accepted.len() > 1 => {
                    groups.extend(accepted.into_iter().map(|address| vec![address]));
                }
                Err(error) => {
                    receipt.rejected.extend(accepted.into_iter().map(|address| (address, error.clone())))
                }
            }
        }
        // An idle connection would count against the server's limit for the other nodes.
        if Arc::strong_count(&connections) > CONNECTIONS_MAX {
            lease.release();
        } else {
            lease.1.close().await;
        }
        Ok(())
    }

    fn connections(&self, server: &Smtp) -> Arc<Connections> {
        let mut servers = self.servers.lock();
        servers.retain(|_, connections| connections.strong_count() > 0);
        let known = servers.entry((server.host.to_ascii_lowercase(), smtp_port(server))).or_default();
        known.upgrade().unwrap_or_else(|| {
            let connections =
                Arc::new(Connections { free: Semaphore::new(CONNECTIONS_MAX), idle: Pool::default() });
            *known = Arc::downgrade(&connections);
            connections
        })
    }

    fn report(&self, mailing: &Mailing, progress: &Progress, result: &Result<(), MailError>) {
        let (workflow, host) = (&*mailing.workflow, mailing.account.server.host.as_str());
        match result {
            Err(error) if error.failure.is_transient && mailing.is_retried => {
                self.outages.part_failed(workflow, host, format_args!("the server {host} {error}"));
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
