//! Devices that update their reported properties over MQTT at an even rate, beside the devices that send telemetry.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout};

use super::readers::Readers;
use crate::Outcome;
use crate::load::{DRAIN, Tally};
use crate::mqtt::brokers::Brokers;
use crate::mqtt::dial;
use crate::mqtt::packet::Publish;
use crate::mqtt::subscriber::join;

pub const DEVICES: usize = 100;
const MESSAGES_PER_UPDATE: u32 = 10;
const UPDATE: &str = "$iothub/twin/PATCH/properties/reported/?$rid=1";

/// Connects the devices from the number `first` on. `messages_per_s` is the rate of the telemetry.
pub async fn start(
    brokers: &Brokers,
    first: usize,
    messages_per_s: u32,
    readers: &mut Readers,
) -> Outcome<()> {
    let mut streams = Vec::new();
    for (number, address) in (first..first + DEVICES).zip(brokers.addresses.iter().cycle()) {
        let mut stream = dial::tcp(*address, &brokers.login.connect(number)?).await?;
        join(&mut stream, "$iothub/twin/res/#", 0).await?;
        streams.push(stream);
    }
    let gap = Duration::from_secs(1) * MESSAGES_PER_UPDATE / messages_per_s;
    let (begun, updates) = (Instant::now(), readers.twin_updates()?);
    for (turn, stream) in (0..).zip(streams) {
        readers.spawn(keep_updating(stream, begun + gap * turn, gap * DEVICES as u32, updates.clone()));
    }
    Ok(())
}

/// Latency counts from the due time, so it includes the wait for the device's previous update.
async fn keep_updating(
    mut stream: TcpStream,
    mut due: Instant,
    interval: Duration,
    updates: Arc<Mutex<Tally>>,
) -> Outcome<()> {
    // The reported properties of a new twin have version 1.
    let mut version = 1;
    loop {
        sleep_until(due).await;
        version += 1;
        timeout(DRAIN, update(&mut stream, version)).await.map_err(|_| "a twin update got no response")??;
        updates.lock().acknowledged(due.elapsed());
        due += interval;
    }
}

async fn update(stream: &mut TcpStream, version: u64) -> Outcome<()> {
    let patch = json!({ "uptime": version, "firmware": { "version": "2.4.1" } }).to_string();
    let mut packet = Vec::new();
    Publish::with(UPDATE, 0, patch.as_bytes())?.append(&mut packet, 1, Instant::now());
    stream.write_all(&packet).await?;
    // The length of a confirmation fits into one byte. The start of a longer response is enough for the error.
    let mut header = [0; 2];
    stream.read_exact(&mut header).await?;
    let mut response = vec![0; usize::from(header[1].min(127))];
    stream.read_exact(&mut response).await?;
    check_response(&response, version)
}

/// The exact version shows that the hub has applied each of the device's updates once.
fn check_response(response: &[u8], version: u64) -> Outcome<()> {
    let expected = format!("$iothub/twin/res/204/?$rid=1&$version={version}");
    if response.ends_with(expected.as_bytes()) {
        Ok(())
    } else {
        Err(format!("a twin update got {:?} instead of {expected}", String::from_utf8_lossy(response)).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_expected_version_confirms_an_update() {
        check_response(b"\0\x27$iothub/twin/res/204/?$rid=1&$version=2", 2).unwrap();
        assert!(check_response(b"\0\x28$iothub/twin/res/204/?$rid=1&$version=21", 2).is_err());
        let error = check_response(b"\0\x1c$iothub/twin/res/503/?$rid=1", 2).unwrap_err();
        assert!(error.to_string().contains("503"), "{error}");
    }
}
