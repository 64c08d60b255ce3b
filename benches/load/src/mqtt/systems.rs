//! Starts the servers of the system that a case asks for, and checks what they stored.
//!
//! Invariant: a figure of a system that stores what it acknowledges is checked against what it stored
//! ([`Brokers::check_kept`]), so that no system is fast by dropping messages.

use std::net::SocketAddr;
use std::time::Duration;

use super::brokers::{Brokers, Store, Wanted};
use super::dial::{self, Stream};
use super::{flashmq, hub, minimal, mosquitto, nats, rumqttd};
use crate::{Outcome, System};

impl Brokers {
    /// Starts them and waits until the first device was accepted everywhere.
    ///
    /// # Errors
    /// When the system can't be installed, can't do this, or doesn't answer.
    pub async fn start(system: System, wanted: Wanted) -> Outcome<Brokers> {
        let mut brokers = match system {
            System::Fleetline => hub::start(wanted).await?,
            System::Mosquitto => mosquitto::start(wanted)?,
            System::FlashMq => flashmq::start(wanted)?,
            System::Rumqttd => rumqttd::start(wanted)?,
            System::Nats => nats::start(wanted).await?,
            System::Minimal => minimal::start(wanted)?,
            other => return Err(format!("{} speaks no MQTT", other.name()).into()),
        };
        brokers.wait_all_accept().await?;
        Ok(brokers)
    }

    /// Waits until each server has accepted the first device.
    pub async fn wait_all_accept(&mut self) -> Outcome<()> {
        let connect = self.login.connect(0)?;
        for address in self.addresses.clone() {
            self.wait_accepted(address, &connect).await?;
        }
        Ok(())
    }

    /// Connects with this CONNECT, and tries again while the server refuses.
    pub async fn wait_accepted(&mut self, address: SocketAddr, connect: &[u8]) -> Outcome<Box<dyn Stream>> {
        let tls = self.tls()?;
        let mut last = None;
        for _ in 0..300 {
            self.servers.check()?;
            match dial::any(address, tls.as_ref(), connect).await {
                Ok(stream) => return Ok(stream),
                Err(error) => last = Some(error.to_string()),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Err(format!("no MQTT connection to {address}: {}", last.unwrap_or_default()).into())
    }

    /// Fails when less was kept than acknowledged.
    ///
    /// # Errors
    /// Then, and when the system doesn't tell.
    pub async fn check_kept(&self, acknowledged: u64) -> Outcome<()> {
        let kept = match &self.store {
            Store::None => return Ok(()),
            Store::Nats(context) => nats::kept(context).await?,
            Store::Fleetline(client) => hub::kept(client).await?,
        };
        if kept >= acknowledged {
            Ok(())
        } else {
            Err(format!("{acknowledged} were acknowledged and {kept} are there").into())
        }
    }
}
