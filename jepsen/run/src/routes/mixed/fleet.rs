//! The devices of the mixed fleet. The number of a device decides what it sends, and what happens to it.
//!
//! A device's twin changes between two of its requests, so the twin of each acknowledged message is known. The twin changes
//! only once, because a repeated request can still take effect later.

use std::time::Duration;

use fleetline_cli::Call;
use http::Method;
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until};

use super::super::{Outcome, STALL_TIMEOUT};
use super::accounts::{Endpoint, MessageId, Sent, now_ms};
use super::destinations::FAULTS;
use crate::devices::{Doors, Registry, Telemetry};

/// The values of the tag `site`, with their endpoints. The route of the last site changes its endpoint.
pub(super) const SITES: [(&str, Option<Endpoint>); 3] =
    [("a", Some(Endpoint::Hook)), ("b", Some(Endpoint::Db)), ("c", None)];
/// One of this many devices is odd.
const DEVICES_PER_ODD: u32 = 20;
const SEND_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(200);

pub(super) struct Device {
    number: u32,
    id: String,
    /// The index in [`SITES`].
    site: usize,
    /// The fault of every other message.
    fault: Option<(&'static str, bool)>,
    telemetry: Telemetry,
    registry: Registry,
}

fn is_odd(number: u32) -> bool {
    number % DEVICES_PER_ODD == 7
}

fn tagging(id: &str, site: usize) -> Call {
    Call::new(Method::PATCH, &["twins", id]).json(&json!({ "tags": { "site": SITES[site].0 } }))
}

impl Device {
    pub(super) async fn create(
        doors: &Doors,
        registry: &mut Registry,
        number: u32,
        has_odd_devices: bool,
    ) -> Outcome<Device> {
        let (id, site) = (format!("d{number}"), number as usize % SITES.len());
        while !registry.create(&id).await {
            sleep(RETRY_DELAY).await;
        }
        registry.insist(tagging(&id, site)).await?;
        // Each round through the faults starts one later, so that every fault occurs at every site.
        let rank = (number / DEVICES_PER_ODD) as usize;
        let fault = FAULTS[(rank + rank / FAULTS.len()) % FAULTS.len()];
        Ok(Device {
            number,
            site,
            fault: (has_odd_devices && is_odd(number)).then_some(fault),
            telemetry: Telemetry::new(doors, &id, number as usize)?,
            registry: Registry::new(doors)?,
            id,
        })
    }

    /// Sends until this many messages are acknowledged, or until the device is deleted. `messages` is at least 2.
    pub(super) async fn run(mut self, messages: u32) -> Outcome<Vec<(MessageId, Sent)>> {
        let moves = self.number % 4 == 1 || self.number % 40 == 27;
        let is_deleted = self.number % 10 == 4 || self.number % 80 == 7;
        let changes_after = 2 + self.number / 3 % (messages - 1);
        let mut sent = Vec::new();
        sleep(SEND_INTERVAL * (self.number * 37 % 100) / 100).await;
        for count in 1..=messages {
            let started = Instant::now();
            self.send(&mut sent).await?;
            if count == changes_after && is_deleted {
                while !self.registry.delete(&self.id).await {
                    sleep(RETRY_DELAY).await;
                }
                break;
            }
            if count == changes_after && moves {
                self.site = (self.site + 1) % SITES.len();
                self.registry.insist(tagging(&self.id, self.site)).await?;
            }
            sleep_until(started + SEND_INTERVAL).await;
        }
        Ok(sent)
    }

    /// Sends until a message is acknowledged. Each attempt has its own number, so that no message is stored twice.
    async fn send(&mut self, sent: &mut Vec<(MessageId, Sent)>) -> Outcome<()> {
        let deadline = Instant::now() + STALL_TIMEOUT;
        let acknowledged = sent.iter().filter(|(_, attempt)| attempt.is_acknowledged).count();
        let (fault, is_refused) = self.fault.filter(|_| acknowledged % 2 == 1).unwrap_or(("none", false));
        let is_suspect = fault == "crash";
        while Instant::now() < deadline {
            let (id, sent_ms) = ((i64::from(self.number), sent.len() as i64), now_ms());
            let is_acknowledged =
                self.telemetry.send(&json!({ "sender": id.0, "n": id.1, "fault": fault })).await;
            let (endpoint, is_of_good_device) = (SITES[self.site].1, !is_odd(self.number));
            sent.push((
                id,
                Sent { sent_ms, is_acknowledged, endpoint, is_refused, is_suspect, is_of_good_device },
            ));
            if is_acknowledged {
                return Ok(());
            }
            sleep(RETRY_DELAY).await;
        }
        Err(format!("the hub doesn't acknowledge the messages of {}", self.id).into())
    }
}
