//! Several services read and change one twin, with and without a condition.

use fleetline_checker::{Kind, Record, hash_bytes};
use fleetline_cli::{Call, Reply};
use http::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{Answer, Asker, DEVICES};
use crate::load::Shared;
use crate::random::Random;

/// The state of a twin in a response.
struct Seen {
    version: u64,
    etag: String,
    value: u64,
}

impl Seen {
    fn read(reply: &Reply) -> Option<Seen> {
        let twin: Value = reply.json().ok()?;
        let value = twin["properties"]["desired"]["n"].as_str()?;
        let etag = twin["etag"].as_str()?.to_owned();
        Some(Seen { version: twin["version"].as_u64()?, etag, value: hash_bytes(value.as_bytes()) })
    }
}

fn write(device: &str, text: &str) -> Call {
    let change = json!({ "properties": { "desired": { "n": text } } });
    Call::new(Method::PATCH, &["twins", device]).json(&change)
}

fn record(kind: Kind, process: u32, device: &str) -> Record {
    Record { key: hash_bytes(device.as_bytes()), ..Record::new(kind, process, DEVICES.0) }
}

/// Notes what the twin is before anybody changes it.
pub(super) async fn begin(shared: &Shared, asker: &mut Asker, device: &str) {
    asker.insist(|| write(device, "first")).await;
    let read = asker.insist(|| Call::new(Method::GET, &["twins", device])).await;
    let Some(seen) = Seen::read(&read) else { return };
    let mut journal = shared.journal.lock();
    let process = journal.process();
    let first = record(Kind::Init, process, device);
    journal.complete(0, Record { value: seen.value, offset: Some(seen.version), ..first });
}

/// Reads and changes the twin until told to stop.
pub(super) async fn change(shared: Shared, mut asker: Asker, device: String, client: u64) {
    let mut process = shared.journal.lock().process();
    let mut random = Random::new(client);
    let mut known: Option<Seen> = None;
    for number in 0u64.. {
        sleep(shared.pause).await;
        if *shared.stop.borrow() {
            return;
        }
        let text = format!("{client}/{number}");
        let (kind, call, condition) = match (random.below(3), &known) {
            (0, Some(seen)) => match write(&device, &text).if_match(&seen.etag) {
                Ok(call) => (Kind::Swap, call, seen.version),
                Err(_) => continue,
            },
            (1, _) => (Kind::Write, write(&device, &text), 0),
            _ => (Kind::Get, Call::new(Method::GET, &["twins", &device]), 0),
        };
        let invoke = shared.journal.lock().now();
        let answer = asker.ask(call).await;
        let mut journal = shared.journal.lock();
        let mut record =
            Record { outcome: answer.outcome(), epoch: condition, ..record(kind, process, &device) };
        if kind != Kind::Get {
            record.value = hash_bytes(text.as_bytes());
        }
        match answer {
            Answer::Done(reply) => {
                let Some(seen) = Seen::read(&reply) else {
                    shared.timeline.error("a twin without version, etag or value");
                    continue;
                };
                record.offset = Some(seen.version);
                record.value = seen.value;
                known = Some(seen);
            }
            Answer::Refused(StatusCode::PRECONDITION_FAILED) => {
                known = None;
                record = Record {
                    kind: Kind::Mismatch,
                    value: 0,
                    outcome: fleetline_checker::Outcome::Ok,
                    ..record
                };
            }
            Answer::Refused(status) => shared.timeline.error(&format!("twin: status {status}")),
            Answer::Unknown => {
                shared.timeline.error("twin: no answer");
                if kind == Kind::Get {
                    continue;
                }
            }
        }
        journal.complete(invoke, record);
        if record.outcome == fleetline_checker::Outcome::Unknown {
            process = journal.process();
        }
    }
}
