//! A service that starts fans when a sensor reports heat. It consumes telemetry in a consumer group, finds the fans with
//! a twin query, and calls a direct method. It keeps working when a node fails.
//!
//! `cargo run -p fleetline-client --features rest --example service -- <context folder> [HTTPS address ...]`

use std::time::Duration;

use fleetline_client::rest::{MethodCall, RestClient, RestError, RestOptions, Twin, Value, json};
use fleetline_client::{ClientContext, ErrorKind, GroupEvent, GroupMember, MemberOptions, TryStreamExt};
use tokio::signal::unix::{SignalKind, signal};

const TEMPERATURE_MAX: f64 = 80.0;
const ATTEMPTS_PER_FAN: usize = 3;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut args = std::env::args().skip(1);
    let context = args.next().ok_or("usage: service <context folder> [HTTPS address ...]")?;
    // On another machine than a node's, use `RestOptions::new` with the policy's connection string.
    let mut options = RestOptions::from_context(&context, "service")?;
    options.addresses.extend(args);
    let hub = RestClient::new(options);

    let client = ClientContext::read(&context)?.connect().await?;
    let mut member = GroupMember::join(&client, "cooling", MemberOptions::default()).await?;
    let mut terminate = signal(SignalKind::terminate())?;
    loop {
        let event = tokio::select! {
            // This stores the marks, and the other members continue at once.
            _ = terminate.recv() => return Ok(member.leave().await?),
            event = member.next() => event?,
        };
        let batch = match event {
            GroupEvent::Batch(batch) => batch,
            GroupEvent::Gap { partition, start, .. } => {
                eprintln!("{partition}: records before {start} are gone");
                drop(member.mark(partition, start));
                continue;
            }
            _ => continue,
        };
        for record in batch.records() {
            let record = record?;
            let body: Value = String::from_utf8_lossy(&record.body).parse().unwrap_or_default();
            let heat = body["temperature"].as_f64().filter(|value| *value > TEMPERATURE_MAX);
            let (Some(sensor), Some(temperature)) = (record.device_id(), heat) else { continue };
            while let Err(error) = start_fans(&hub, sensor, temperature).await {
                if !error.kind().is_transient() {
                    return Err(error.into());
                }
                eprintln!("trying again: {error}");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
        // After the work, so that a crash repeats records instead of losing them.
        if let Err(error) = member.mark(batch.partition(), batch.next_offset()) {
            eprintln!("these records will be repeated: {error}");
        }
    }
}

/// Starts the fans whose tag `cools` names the sensor.
async fn start_fans(hub: &RestClient, sensor: &str, temperature: f64) -> Result<(), RestError> {
    let call = MethodCall::new("start", json!({"temperature": temperature}))
        .connect_timeout(Duration::from_secs(30));
    let fans: Vec<Twin> =
        hub.query::<Twin>("SELECT * FROM devices WHERE tags.role = 'fan'").try_collect().await?;
    for fan in fans.iter().filter(|fan| fan.tags()["cools"] == sensor).map(Twin::target) {
        let mut outcome = hub.invoke(fan.clone(), &call).await;
        // Starting a fan twice does no harm. The attempts are limited, so that a broken fan can't block the others.
        for _ in 1..ATTEMPTS_PER_FAN {
            if outcome.as_ref().is_err_and(|error| error.kind() == ErrorKind::OutcomeUnknown) {
                outcome = hub.invoke(fan.clone(), &call).await;
            }
        }
        match outcome {
            Ok(result) => {
                println!("{} at {temperature}: {} {}", fan.device, result.status(), result.payload())
            }
            Err(error) => match error.kind() {
                ErrorKind::DeviceOffline | ErrorKind::NotFound | ErrorKind::OutcomeUnknown => {
                    eprintln!("{} has not confirmed its start: {error}", fan.device);
                }
                _ => return Err(error),
            },
        }
    }
    Ok(())
}
