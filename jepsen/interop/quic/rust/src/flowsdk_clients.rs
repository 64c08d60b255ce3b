//! The two QUIC clients of the crate `flowsdk`.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use flowsdk::mqtt_client::{
    ConnectionResult, MqttClientError, MqttClientOptions, MqttEvent, MqttMessage, PublishCommand,
    PublishResult, SubscribeCommand, SubscribeResult, TokioAsyncClientConfig, TokioAsyncMqttClient,
    TokioMqttEventHandler, TokioQuicMqttClient,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::{Command, Commands, Login, Result, report, report_message};

const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// Only a bound for hangs. With the usual ten seconds, a busy machine would fail a case.
const ACK_TIMEOUT_MS: u64 = 120_000;

fn options(login: &Login) -> MqttClientOptions {
    MqttClientOptions::builder()
        .peer(format!("quic://{}", login.address))
        .client_id(&login.client_id)
        .username(&login.user)
        .password(login.password.as_bytes())
        .build()
}

struct Events {
    client_id: String,
}

#[async_trait::async_trait]
impl TokioMqttEventHandler for Events {
    async fn on_connected(&mut self, result: &ConnectionResult) {
        report("connected", &self.client_id, result.is_success(), result);
    }

    async fn on_disconnected(&mut self, reason: Option<u8>) {
        println!("lost {reason:?}");
    }

    async fn on_message_received(&mut self, message: &MqttMessage) {
        report_message(&message.payload, message.qos);
    }

    async fn on_error(&mut self, error: &MqttClientError) {
        println!("error {error}");
    }
}

/// `TokioAsyncMqttClient` uses one stream, and reconnects by itself.
pub async fn run_async_client(login: Login, mut commands: Commands) -> Result {
    let config = TokioAsyncClientConfig::builder().quic_custom_root_ca_pem(login.authority.clone()).build();
    let events = Box::new(Events { client_id: login.client_id.clone() });
    let client = TokioAsyncMqttClient::new(options(&login), events, config).await?;
    client.connect_sync().await?;
    while let Some(command) = commands.recv().await {
        match command {
            Command::Subscribe { filter, qos } => {
                let outcome = client.subscribe_sync(&filter, qos).await;
                report(
                    "subscribed",
                    &filter,
                    outcome.as_ref().is_ok_and(SubscribeResult::is_success),
                    &outcome,
                );
            }
            Command::Publish { topic, qos, payload } => {
                let outcome = client
                    .publish_sync_with_timeout(&topic, payload.as_bytes(), qos, false, ACK_TIMEOUT_MS)
                    .await;
                report(
                    "published",
                    &payload,
                    outcome.as_ref().is_ok_and(PublishResult::is_success),
                    &outcome,
                );
            }
            Command::Migrate => return Err("this client can't migrate".into()),
        }
    }
    Ok(())
}

/// `TokioQuicMqttClient` opens data streams. It leaves reconnecting to the application.
pub async fn run_quic_client(login: Login, mut commands: Commands) -> Result {
    loop {
        let mut client = connect(&login).await?;
        // The filter or the payload of each unanswered request, by packet ID.
        let mut pending = HashMap::new();
        loop {
            tokio::select! {
                command = commands.recv() => match command {
                    Some(command) => pending.extend(send(&client, command).await),
                    None => return Ok(()),
                },
                event = client.next_event() => {
                    if let Err(reason) = handle(event.ok_or("the client has stopped")?, &login, &mut pending) {
                        println!("lost {reason}");
                        break;
                    }
                }
            }
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

async fn connect(login: &Login) -> Result<TokioQuicMqttClient> {
    let mut roots = rustls::RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(login.authority.as_bytes()) {
        roots.add(certificate?)?;
    }
    #[expect(deprecated, reason = "flowsdk selects ring, which has no post-quantum algorithms")]
    let tls = rustls::ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
    let (host, _) = login.address.split_once(':').ok_or("the address has no port")?;
    let address =
        tokio::net::lookup_host(&login.address).await?.find(SocketAddr::is_ipv4).ok_or("no IPv4 address")?;
    let client = TokioQuicMqttClient::new(options(login)).map_err(|error| error.to_string())?;
    client.connect(address, host.into(), tls).await?;
    Ok(client)
}

/// Returns the packet ID and the subject of a request that the node will answer.
async fn send(client: &TokioQuicMqttClient, command: Command) -> Option<(u16, String)> {
    let (event, outcome, subject) = match command {
        Command::Subscribe { filter, qos } => {
            ("subscribed", client.subscribe(SubscribeCommand::single(&filter, qos)).await.map(Some), filter)
        }
        Command::Publish { topic, qos, payload } => {
            let publish = PublishCommand::simple(topic, payload.clone().into_bytes(), qos, false);
            ("published", client.publish(publish).await, payload)
        }
        Command::Migrate => (
            "migrated",
            client.rebind((Ipv4Addr::UNSPECIFIED, 0).into()).await.map(|_| None),
            "socket".into(),
        ),
    };
    if let Ok(Some(packet_id)) = outcome {
        return Some((packet_id, subject));
    }
    report(event, &subject, outcome.is_ok(), &outcome);
    None
}

/// Prints an event. Fails if it ends the connection.
fn handle(event: MqttEvent, login: &Login, pending: &mut HashMap<u16, String>) -> Result {
    match event {
        MqttEvent::Connected(result) if result.is_success() => println!("connected {}", login.client_id),
        MqttEvent::MessageReceived(message) => report_message(&message.payload, message.qos),
        MqttEvent::Subscribed(result) => {
            if let Some(filter) = pending.remove(&result.packet_id) {
                report("subscribed", &filter, result.is_success(), &result);
            }
        }
        MqttEvent::Published(result) => {
            if let Some(payload) = result.packet_id.and_then(|id| pending.remove(&id)) {
                report("published", &payload, result.is_success(), &result);
            }
        }
        MqttEvent::Connected(_)
        | MqttEvent::Disconnected(_)
        | MqttEvent::DisconnectReceived { .. }
        | MqttEvent::TransportClosed { .. }
        | MqttEvent::ReconnectNeeded => return Err(format!("{event:?}").into()),
        MqttEvent::Error(error) | MqttEvent::OperationFailed { error, .. } => println!("error {error}"),
        _ => {}
    }
    Ok(())
}
