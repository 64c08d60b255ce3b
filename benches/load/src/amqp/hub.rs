//! Fleetline as an IoT hub with its Event Hubs endpoint: one node, devices made through REST.
//!
//! One token of the owner's policy opens all devices and the stream, as gateways for many devices have it.

use super::connection::Access;
use super::{Broker, PARTITIONS, devices};
use crate::growth::grown;
use crate::mqtt::dial;
use crate::mqtt::hub::owner;
use crate::{Outcome, fleetline};

/// Starts it.
///
/// # Errors
/// When the node ends or refuses the devices.
pub async fn start(tls: bool) -> Outcome<Broker> {
    let listener = if tls { "--amqp-listen" } else { "--amqp-plain-listen" };
    let mut cluster = fleetline::start(1, grown(PARTITIONS) as u32, &[listener, "--https-listen"]).await?;
    let (owner, pem) = owner(&mut cluster).await?;
    let trusted = dial::trust(&pem)?;
    let https = cluster.listeners[0][1].parse()?;
    owner.make_devices(https, &trusted, devices(), &dial::key()).await?;
    let partition = |number| format!("messages/events/ConsumerGroups/$Default/Partitions/{number}");
    Ok(Broker {
        access: Access {
            address: cluster.listeners[0][0].parse()?,
            tls: tls.then_some(trusted),
            login: Some(("iothubowner@sas.root.hub".to_owned(), owner.token()?)),
            host: owner.host,
        },
        servers: cluster.servers,
        targets: (0..devices())
            .map(dial::topic)
            .map(|topic| topic.trim_end_matches('/').to_owned())
            .collect(),
        sources: (0..grown(PARTITIONS)).map(partition).collect(),
    })
}
