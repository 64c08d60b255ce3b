//! The client of the crate `mqtt5`. It reconnects by itself.

use std::time::Duration;

use mqtt5::transport::StreamStrategy;
use mqtt5::{ConnectOptions, ConnectionEvent, Message, MqttClient, PublishOutcome, QoS, SubscribeOptions};

use crate::{Command, Commands, Login, Result, report, report_message};

pub async fn run(login: Login, option: &str, mut commands: Commands) -> Result {
    let client = connect(login, option).await?;
    while let Some(command) = commands.recv().await {
        match command {
            Command::Subscribe { filter, qos } => {
                let options = SubscribeOptions { qos: QoS::from(qos), ..SubscribeOptions::default() };
                let on_message = |message: Message| report_message(&message.payload, message.qos as u8);
                let outcome = client.subscribe_with_options(&filter, options, on_message).await;
                report("subscribed", &filter, outcome.is_ok(), &outcome);
            }
            Command::Publish { topic, qos, payload } => {
                let outcome = match client.publish_qos(topic, payload.as_bytes(), QoS::from(qos)).await {
                    Ok(sent) => Ok(sent.outcome().await),
                    Err(error) => Err(error),
                };
                report("published", &payload, matches!(outcome, Ok(PublishOutcome::Delivered(_))), &outcome);
            }
            Command::Migrate => {
                let outcome = client.migrate().await;
                report("migrated", "socket", outcome.is_ok(), &outcome);
            }
        }
    }
    Ok(())
}

async fn connect(login: Login, option: &str) -> Result<MqttClient> {
    let mut options = ConnectOptions::new(&login.client_id).with_credentials(login.user, login.password);
    if option == "long_keep_alive" {
        options = options.with_keep_alive(Duration::from_secs(300));
    }
    let client = MqttClient::with_options(options);
    match option {
        "" | "long_keep_alive" => {}
        "stream_per_publish" => client.set_quic_stream_strategy(StreamStrategy::DataPerPublish).await,
        "stream_per_topic" => client.set_quic_stream_strategy(StreamStrategy::DataPerTopic).await,
        "datagrams" => client.set_quic_datagrams(true).await,
        _ => return Err(format!("unknown option: {option}").into()),
    }
    client.set_tls_config(None, None, Some(login.authority.into_bytes())).await;
    let on_event = move |event| match event {
        ConnectionEvent::Connected { .. } => println!("connected {}", login.client_id),
        ConnectionEvent::Disconnected { reason } => println!("lost {reason:?}"),
        _ => {}
    };
    client.on_connection_event(on_event).await?;
    // With `quic://`, the client wouldn't verify the node's certificate.
    client.connect(&format!("quics://{}", login.address)).await?;
    Ok(client)
}
