//! A client's will: the checks at CONNECT and after a change of its login, and the timer for a short will delay.
//!
//! Not here: publishing the will, long delays, and the wills of failed nodes (`broker/services/topics/src/sessions/wills.rs`).

use std::sync::Arc;
use std::time::Duration;

use fleetline_hub::devices::revocation::is_admitted;
use fleetline_mqtt::{Connect, Publish};
use fleetline_topics::message::{USER_PROPERTIES_MAX, of_document};
use fleetline_topics_service::clients::Rights;
use fleetline_topics_service::sessions::WillRow;
use fleetline_topics_service::wire::{IncomingMessage, NumericProperties};
use fleetline_topics_service::{Broker, Topics};
use fleetline_types::TimestampMs;
use tokio::time::sleep;

use super::client::Client;
use super::connect_refusals::{Refusal, UNAVAILABLE, WILL_FORBIDDEN, WILL_PROPERTIES, WILL_TOPIC};

/// The longest will delay for which this node starts a timer.
const WILL_WAIT_MAX: Duration = Duration::from_secs(60);
/// The first and the longest delay before a changed login is read again.
const READ_RETRY_DELAY: Duration = Duration::from_millis(200);
const READ_RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// Checks the will of a CONNECT, and converts it to its stored form.
pub(super) fn accept(
    topics: &Topics,
    broker: &Broker,
    rights: &Rights,
    connect: &Connect<'_>,
    client: &str,
    now: TimestampMs,
) -> Result<Option<WillRow>, Refusal> {
    let will = match &connect.will {
        None => None,
        // Bridges of other brokers announce their state with such a will. It is accepted and ignored.
        Some(will) if will.topic.starts_with("$SYS/") => None,
        Some(will) if !rights.may_publish_with(will.topic, will.qos.bits(), will.retain) => {
            return Err(WILL_FORBIDDEN);
        }
        Some(will) if topics.check_topic(will.topic).is_err() => return Err(WILL_TOPIC),
        Some(will) if will.properties.user_properties.iter().count() > USER_PROPERTIES_MAX => {
            return Err(WILL_PROPERTIES);
        }
        Some(will) if broker.is_moving(will.topic) => return Err(UNAVAILABLE),
        Some(will) => {
            let publish = Publish {
                qos: will.qos,
                retain: will.retain,
                topic: will.topic,
                payload: will.payload,
                properties: will.properties,
                ..Publish::default()
            };
            let numbers = NumericProperties::of(&publish, None);
            let batch = IncomingMessage::new(will.topic, &publish, client, &numbers).outgoing().batch(now);
            let batch = batch.map_err(|_| WILL_PROPERTIES)?;
            let partition = broker.partition_of(will.topic).0;
            let delay_secs = will.delay.min(rights.will_delay_max_secs().ok_or(UNAVAILABLE)?);
            Some(WillRow { partition, delay_secs, batch, ..WillRow::default() })
        }
    };
    Ok(will)
}

/// Resolves the doubt about a will after a change of its login or of the settings. The will is withdrawn unless the client's
/// credential is still valid, and may still publish to the will's topic. A failed read decides nothing, and is retried.
pub(super) async fn review(client: &Client, will: &WillRow) {
    let link = &client.registered.link;
    let mut delay = READ_RETRY_DELAY;
    while !link.is_over() && !link.is_will_withdrawn() {
        match client.broker.clients.current(&client.rights, &client.id).await {
            Ok(rights) => {
                let is_permitted = rights.is_some_and(|rights| {
                    of_document(&will.batch)
                        .is_some_and(|will| rights.may_publish_with(will.topic(), will.qos(), will.retain()))
                });
                if !is_permitted || !is_admitted(link, &client.context.gateway.hub.settings()) {
                    link.withdraw_will();
                }
                break;
            }
            Err(error) => tracing::debug!(client = ?client.id, %error, "a will can't be checked yet"),
        }
        sleep(delay).await;
        delay = READ_RETRY_DELAY_MAX.min(delay * 2);
    }
    link.set_will_in_doubt(false);
}

/// Publishes a delayed will after `delay`, unless the session has changed from `version` by then. Long delays are left to the
/// periodic sweep, because there may be many of them.
pub(super) fn schedule(broker: &Broker, client: Arc<str>, delay: Duration, version: u64) {
    if delay <= WILL_WAIT_MAX {
        let sessions = broker.sessions.clone();
        broker.spawn(async move {
            sleep(delay).await;
            sessions.settle_if(&client, version).await;
        });
    }
}
