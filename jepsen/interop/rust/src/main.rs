//! `azure_messaging_eventhubs` (Rust): what the hub says of itself, events of devices, producing, owner levels,
//! and who is refused.
//!
//! Run by `run.py --rust` like every file of cases: `--list`, or the name of one. The crate trusts the authorities of
//! the operating system, and `SSL_CERT_FILE`, which the runner sets, stands for these. Other cases send into the same
//! partitions: each looks for texts of its own.

use std::error::Error;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{SystemTime, UNIX_EPOCH};

use azure_core::time::Duration;
use azure_messaging_eventhubs::error::ErrorKind;
use azure_messaging_eventhubs::models::{AmqpValue, EventData, MessageId, ReceivedEventData};
use azure_messaging_eventhubs::{
    ConsumerClient, EventDataBatchOptions, EventReceiver, OpenReceiverOptions, ProducerClient,
    SendEventOptions, StartLocation, StartPosition,
};
use futures::StreamExt;
use serde_json::{Value, json};

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

const CASES: [&str; 5] = [
    "events.rust.properties",
    "events.rust.layout",
    "events.rust.producer",
    "events.rust.owner_level",
    "events.rust.refused",
];

/// On one thread: the crate notes what it has sent only after sending it. An answer that another thread reads before
/// that is lost, and its caller waits for ever; over loopback that happens.
#[tokio::main(flavor = "current_thread")]
async fn main() {
    let name = std::env::args().nth(1).unwrap_or_default();
    let done = match name.as_str() {
        "--list" => return CASES.iter().for_each(|name| println!("{name} single")),
        "events.rust.properties" => properties().await,
        "events.rust.layout" => layout().await,
        "events.rust.producer" => producer().await,
        "events.rust.owner_level" => owner_level().await,
        "events.rust.refused" => refused().await,
        _ => Err(format!("no case is named {name:?}").into()),
    };
    if let Err(error) = done {
        println!("REASON {}", whole(&*error));
        std::process::exit(1);
    }
}

/// An error with what it comes from, which the crate's own texts leave out.
fn whole(error: &dyn Error) -> String {
    match error.source() {
        Some(cause) => format!("{error}: {}", whole(cause)),
        None => error.to_string(),
    }
}

/// Fails unless both are the same.
fn equal<T: std::fmt::Debug + PartialEq<U>, U: std::fmt::Debug>(found: T, wanted: U, what: &str) -> Outcome {
    if found == wanted { Ok(()) } else { Err(format!("{what}: found {found:?}, wanted {wanted:?}").into()) }
}

/// A command of the runner; see `harness/control.py`.
fn runner(name: &str, arguments: Value) -> Outcome<Value> {
    let address = std::env::var("INTEROP_CONTROL")?;
    let mut link = TcpStream::connect(address.trim_start_matches("http://"))?;
    let body = arguments.to_string();
    let length = body.len();
    write!(link, "POST /{name} HTTP/1.1\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}")?;
    let mut answer = String::new();
    link.read_to_string(&mut answer)?;
    let (head, body) = answer.split_once("\r\n\r\n").ok_or("the runner has hung up")?;
    match head.split(' ').nth(1) {
        Some("200") => Ok(serde_json::from_str(body)?),
        _ => Err(format!("runner {name}: {body}").into()),
    }
}

fn text<'v>(value: &'v Value, name: &str) -> Outcome<&'v str> {
    value[name].as_str().ok_or_else(|| format!("no {name} in {value}").into())
}

/// A part of `HostName=…;SharedAccessKeyName=…`.
fn part<'t>(text: &'t str, name: &str) -> Outcome<&'t str> {
    let mut parts = text.split(';').filter_map(|part| part.split_once('='));
    let (_, value) = parts.find(|(found, _)| *found == name).ok_or_else(|| format!("no {name}"))?;
    Ok(value)
}

/// The service's connection string, as an event hub's; with another key if one is given.
fn connection_string(key: Option<&str>) -> Outcome<String> {
    let hub: Value = serde_json::from_slice(&std::fs::read(std::env::var("INTEROP_HUB")?)?)?;
    let service = text(&hub["connectionStrings"], "service")?;
    let host = part(service, "HostName")?;
    let policy = part(service, "SharedAccessKeyName")?;
    let key = key.map_or_else(|| part(service, "SharedAccessKey"), Ok)?;
    let name = host.split('.').next().unwrap_or(host);
    Ok(format!("Endpoint=sb://{host}/;SharedAccessKeyName={policy};SharedAccessKey={key};EntityPath={name}"))
}

/// A text that no other run has.
fn mark(what: &str) -> Outcome<String> {
    Ok(format!("{what}-{}", SystemTime::now().duration_since(UNIX_EPOCH)?.as_nanos()))
}

fn from(location: StartLocation, owner_level: Option<i64>) -> Option<OpenReceiverOptions> {
    Some(OpenReceiverOptions {
        owner_level,
        start_position: Some(StartPosition { location, inclusive: false }),
        receive_timeout: Some(Duration::seconds(30)),
        ..OpenReceiverOptions::default()
    })
}

/// Reads until each of `wanted` has come, in this order.
async fn expect(receiver: &EventReceiver, wanted: &[String]) -> Outcome<Vec<ReceivedEventData>> {
    let mut events = std::pin::pin!(receiver.stream_events());
    let mut found = Vec::new();
    while let Some(text) = wanted.get(found.len()) {
        let event = events.next().await.ok_or_else(|| format!("{text}: the stream has ended"))??;
        if event.event_data().body() == Some(text.as_bytes()) {
            found.push(event);
        }
    }
    Ok(found)
}

async fn properties() -> Outcome {
    let producer =
        ProducerClient::builder().open_with_connection_string(&connection_string(None)?, None).await?;
    let hub = producer.get_eventhub_properties().await?;
    equal(&hub.partition_ids, &["0", "1", "2", "3"], "partitions")?;
    let age = SystemTime::now().duration_since(hub.created_on.ok_or("no time of creation")?)?;
    if age.as_secs() > 7200 {
        return Err(format!("created {age:?} ago").into());
    }
    let before = producer.get_partition_properties("3").await?;
    let to = SendEventOptions { partition_id: Some("3".to_owned()) };
    producer.send_event(mark("properties")?, Some(to)).await?;
    let after = producer.get_partition_properties("3").await?;
    equal((after.id.as_str(), after.is_empty), ("3", false), "partition")?;
    if after.last_enqueued_sequence_number <= before.last_enqueued_sequence_number {
        return Err(format!("{before:?}, and after an event {after:?}").into());
    }
    producer.close().await?;
    Ok(())
}

/// A device's event as a reader sees it.
async fn layout() -> Outcome {
    let device = runner("device", json!({"prefix": "rust-layout"}))?;
    let name = text(&device, "deviceId")?;
    let body = mark("layout")?;
    let login = text(&device, "connectionString")?;
    let host = part(login, "HostName")?;
    let key = part(login, "SharedAccessKey")?;
    let expiry = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() + 3600;
    let token =
        runner("token", json!({"resource": format!("{host}/devices/{name}"), "key": key, "expiry": expiry}))?;
    let headers = json!({
        "iothub-app-colour": "blue",
        "iothub-messageid": "m-1",
        "iothub-correlationid": "c-1",
        "iothub-contenttype": "application/json",
    });
    let path = format!("/devices/{name}/messages/events");
    let request = json!({"method": "POST", "path": path, "body": body, "headers": headers, "token": token});
    equal(&runner("rest", request)?["status"], 204, "telemetry")?;
    let record = &runner("records", json!({"device": name, "count": 1}))?[0];

    let consumer =
        ConsumerClient::builder().open_with_connection_string(&connection_string(None)?, None).await?;
    let from = from(StartLocation::Earliest, None);
    let receiver = consumer.open_receiver_on_partition(record["partition"].to_string(), from).await?;
    let found = expect(&receiver, &[body]).await?;
    let event = &found[0];
    let data = found[0].event_data();
    equal(event.sequence_number(), record["offset"].as_i64(), "number")?;
    equal(event.partition_key().as_deref(), Some(name), "partition key")?;
    if event.offset().is_none() || event.enqueued_time().is_none() {
        return Err(
            format!("no offset or no time in {:?}", event.raw_amqp_message().message_annotations).into()
        );
    }
    equal(data.content_type(), Some("application/json"), "content type")?;
    equal(data.message_id(), Some(&MessageId::from("m-1")), "message id")?;
    equal(data.correlation_id(), Some(&MessageId::from("c-1")), "correlation id")?;
    let colour = data.properties().and_then(|properties| properties.get("colour"));
    equal(colour, Some(&"blue".into()), "application property")?;
    let sender = event.system_properties().get("iothub-connection-device-id");
    equal(sender, Some(&AmqpValue::from(name)), "sender")?;
    receiver.close().await?;
    consumer.close().await?;
    Ok(())
}

/// An event and a batch come back in their order.
async fn producer() -> Outcome {
    let text = connection_string(None)?;
    let producer = ProducerClient::builder().open_with_connection_string(&text, None).await?;
    let mark = mark("producer")?;
    let before = producer.get_partition_properties("2").await?.last_enqueued_sequence_number;
    let event =
        EventData::builder().with_body(mark.clone()).add_property("colour".to_owned(), "blue").build();
    producer.send_event(event, Some(SendEventOptions { partition_id: Some("2".to_owned()) })).await?;
    let options = EventDataBatchOptions { partition_id: Some("2".to_owned()), ..Default::default() };
    let batch = producer.create_batch(Some(options)).await?;
    let mut wanted = vec![mark.clone()];
    for number in 0..100 {
        wanted.push(format!("{mark}-{number}"));
        equal(batch.try_add_event_data(format!("{mark}-{number}"), None)?, true, "room in the batch")?;
    }
    producer.send_batch(batch, None).await?;
    let consumer = ConsumerClient::builder().open_with_connection_string(&text, None).await?;
    let from = from(StartLocation::SequenceNumber(before), None);
    let receiver = consumer.open_receiver_on_partition("2".to_owned(), from).await?;
    let found = expect(&receiver, &wanted).await?;
    let colour = found[0].event_data().properties().and_then(|properties| properties.get("colour"));
    equal(colour, Some(&"blue".into()), "application property")?;
    receiver.close().await?;
    consumer.close().await?;
    producer.close().await?;
    Ok(())
}

async fn owner_level() -> Outcome {
    let text = connection_string(None)?;
    let group = mark("owners")?;
    let open = || {
        ConsumerClient::builder().with_consumer_group(group.clone()).open_with_connection_string(&text, None)
    };
    let producer = ProducerClient::builder().open_with_connection_string(&text, None).await?;
    let before = producer.get_partition_properties("1").await?.last_enqueued_sequence_number;
    let to = SendEventOptions { partition_id: Some("1".to_owned()) };
    producer.send_event(group.clone(), Some(to)).await?;
    let first = open().await?;
    let second = open().await?;
    let low = first
        .open_receiver_on_partition("1".to_owned(), from(StartLocation::SequenceNumber(before), Some(1)))
        .await?;
    expect(&low, std::slice::from_ref(&group)).await?;
    let high = second
        .open_receiver_on_partition("1".to_owned(), from(StartLocation::SequenceNumber(before), Some(2)))
        .await?;
    expect(&high, std::slice::from_ref(&group)).await?;
    let mut events = std::pin::pin!(low.stream_events());
    loop {
        match events.next().await {
            // A batch that was in flight when the member lost its place.
            Some(Ok(_)) => {}
            Some(Err(error)) if matches!(error.kind, ErrorKind::ConsumerDisconnected(_)) => return Ok(()),
            other => return Err(format!("the lower level ends with {other:?}").into()),
        }
    }
}

async fn refused() -> Outcome {
    let text = connection_string(Some("AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA="))?;
    let properties = async {
        let consumer = ConsumerClient::builder().open_with_connection_string(&text, None).await?;
        consumer.get_eventhub_properties().await
    };
    match properties.await {
        Ok(found) => Err(format!("a wrong key gets {found:?}").into()),
        Err(error) if whole(&error).contains("401") => Ok(()),
        Err(error) => Err(error.into()),
    }
}
