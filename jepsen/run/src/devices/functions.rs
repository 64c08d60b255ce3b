//! A function that counts the records of each partition, while nodes fail (P15).
//!
//! Its count lies in the state that is stored together with its checkpoint, so each record counts once, whatever runs
//! twice. After each batch it writes the count into the tags of a device; in the end that has to be how many records
//! the partition holds.
//!
//! The function is a component written as text: nothing has to be installed for it. Not here: workers of Python and
//! Node, and other bindings, which `jepsen/interop` has under faults.

use std::path::Path;
use std::time::{Duration, Instant};

use fleetline_cli::{Call, Rest, deploy};
use fleetline_client::{Client, PartitionId};
use http::Method;
use serde_json::{Value, json};
use tokio::time::sleep;
use wit_component::{ComponentEncoder, StringEncoding, embed_component_metadata};
use wit_parser::Resolve;

use super::{Asker, DEVICES, Doors, RETRY_DELAY, create};
use crate::load::device_of;

/// Consumer group of the function, and its app's name.
const GROUP: &str = "counts";
const COUNTER: Counter = Counter { app: GROUP, function: "count", group: Some(GROUP) };
/// The function gets so many records at a time, at the most.
const BATCH: usize = 1000;
/// Without any progress for this long, the function doesn't get to the end.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(90);

const WIT: &str = include_str!("../../../../broker/services/wasm/wit/fleetline.wit");

/// Places in memory: 64 the result, 128 its one effect, 256 what `get` gives, 272 what `set` gives, 512 the count,
/// 1024 its key, 1536 the device, 2048 the patch: `{"p3":"000000001234"}`. Fresh memory is zero.
const CODE: &str = r#"(module
  (import "fleetline:functions/state@1.0.0" "get" (func $get (param i32 i32 i32)))
  (import "fleetline:functions/state@1.0.0" "set" (func $set (param i32 i32 i32 i32 i32)))
  (memory (export "memory") 2)
  (data (i32.const 1024) "n")
  (data (i32.const 1536) "DEVICE")
  (data (i32.const 2048) "{\"p")
  (global $heap (mut i32) (i32.const 65536))
  (func (export "cabi_realloc") (param i32 i32 i32) (param $size i32) (result i32)
    (local $at i32)
    (local.set $at (i32.and (i32.add (global.get $heap) (i32.const 7)) (i32.const -8)))
    (global.set $heap (i32.add (local.get $at) (local.get $size)))
    (block $enough
      (br_if $enough (i32.le_u (global.get $heap) (i32.shl (memory.size) (i32.const 16))))
      (drop (memory.grow (i32.add (i32.const 1) (i32.shr_u (local.get $size) (i32.const 16))))))
    (local.get $at))
  (func (export "handle-batch") (param $batch i32) (result i32)
    (local $count i64) (local $at i32) (local $left i32)
    (call $get (i32.const 1024) (i32.const 1) (i32.const 256))
    (if (i32.load8_u (i32.const 256))
      (then (local.set $count (i64.load align=1 (i32.load (i32.const 260)))))
      (else (local.set $count (i64.const INITIAL))))
    (local.set $count (i64.add (local.get $count) (i64.extend_i32_u (i32.load offset=40 (local.get $batch)))))
    (i64.store (i32.const 512) (local.get $count))
    (call $set (i32.const 1024) (i32.const 1) (i32.const 512) (i32.const 8) (i32.const 272))
    (memory.copy (i32.const 2051) (i32.load offset=20 (local.get $batch)) (i32.load offset=24 (local.get $batch)))
    (local.set $at (i32.add (i32.const 2051) (i32.load offset=24 (local.get $batch))))
    (i32.store align=1 (local.get $at) (i32.const 0x223a22))
    (local.set $at (i32.add (local.get $at) (i32.const 3)))
    (local.set $left (i32.const 12))
    (loop $digit
      (local.set $left (i32.sub (local.get $left) (i32.const 1)))
      (i32.store8 (i32.add (local.get $at) (local.get $left))
        (i32.add (i32.const 48) (i32.wrap_i64 (i64.rem_u (local.get $count) (i64.const 10)))))
      (local.set $count (i64.div_u (local.get $count) (i64.const 10)))
      (br_if $digit (local.get $left)))
    (i32.store16 offset=12 align=1 (local.get $at) (i32.const 0x7d22))
    (i32.store (i32.const 128) (i32.const 2))
    (i32.store (i32.const 132) (i32.const 1536))
    (i32.store (i32.const 136) (i32.const DEVICE_BYTES))
    (i32.store8 (i32.const 152) (i32.const 1))
    (i32.store (i32.const 156) (i32.const 2048))
    (i32.store (i32.const 160) (i32.sub (i32.add (local.get $at) (i32.const 14)) (i32.const 2048)))
    (i32.store (i32.const 68) (i32.const 128))
    (i32.store (i32.const 72) (i32.const 1))
    (i32.const 64)))"#;

fn component(device: &str, initial: u64) -> Result<Vec<u8>, Box<dyn std::error::Error>> {
    let code = CODE.replace("DEVICE_BYTES", &device.len().to_string()).replace("DEVICE", device);
    let code = code.replace("INITIAL", &initial.to_string());
    let mut resolve = Resolve::default();
    let package = resolve.push_str("fleetline.wit", WIT)?;
    let world = resolve.select_world(&[package], Some("function"))?;
    let mut module = wat::parse_str(code)?;
    embed_component_metadata(&mut module, &resolve, world, StringEncoding::UTF8, false)?;
    Ok(ComponentEncoder::default().module(&module)?.encode()?)
}

/// The names of an app that has the counting function.
#[derive(Clone, Copy)]
pub(super) struct Counter {
    pub app: &'static str,
    pub function: &'static str,
    /// The `consumerGroup` of its trigger.
    pub group: Option<&'static str>,
}

impl Counter {
    /// Writes the app into a folder. The function reports to `device`, and counts from `initial` if it finds no state.
    pub fn write(&self, folder: &Path, device: &str, initial: u64) -> Result<(), Box<dyn std::error::Error>> {
        let function = folder.join(self.function);
        std::fs::create_dir_all(&function)?;
        let host = json!({ "version": "2.0", "extensions": { "eventHubs": { "maxEventBatchSize": BATCH } } });
        std::fs::write(folder.join("host.json"), host.to_string())?;
        let mut bindings = json!([
            { "type": "eventHubTrigger", "name": "events", "direction": "in", "cardinality": "many",
              "eventHubName": "messages/events" },
            { "type": "twin", "name": "counted", "direction": "out" },
        ]);
        if let Some(group) = self.group {
            bindings[0]["consumerGroup"] = json!(group);
        }
        // Without retries, a timeout on an overloaded machine would turn a batch into poison records.
        let retry = json!({ "strategy": "fixedDelay", "maxRetryCount": -1, "delayInterval": "00:00:01" });
        let definition = json!({ "bindings": bindings, "retry": retry });
        std::fs::write(function.join("function.json"), definition.to_string())?;
        std::fs::write(function.join("function.wasm"), component(device, initial)?)?;
        Ok(())
    }
}

/// The count of a partition in the twin that the function reports to.
pub(super) fn count_in(twin: &Value, partition: PartitionId) -> Option<u64> {
    twin["tags"][format!("p{}", partition.0)].as_str()?.parse().ok()
}

fn device(client: &Client) -> String {
    device_of(DEVICES, client.metadata().partitions, GROUP)
}

/// Makes the device that is written to, and deploys the function.
///
/// # Errors
/// When the hub doesn't take or run it.
pub async fn start(client: &Client, doors: &Doors) -> Result<(), String> {
    let device = device(client);
    let mut service = Asker::new(doors, None, 0)?;
    create(&mut service, &device).await;
    let folder = tempfile::tempdir().map_err(|error| error.to_string())?;
    COUNTER.write(folder.path(), &device, 0).map_err(|error| error.to_string())?;
    let mut rest = Rest::new(service.hubs[0].clone());
    let deployed = deploy(&mut rest, COUNTER.app, folder.path(), false, &[], |_| ()).await;
    deployed.map(drop).map_err(|error| format!("the function isn't deployed: {error}"))
}

/// Waits until the function has everything, and gives what is wrong with its counts. `ends` are those of all
/// partitions; behind `DEVICES` they hold nothing but what senders sent.
///
/// # Errors
/// When it doesn't get to the end.
pub async fn verify(client: &Client, doors: &Doors, ends: &[u64]) -> Result<Vec<String>, String> {
    let bulk = || (0..).map(PartitionId).zip(ends.iter().copied()).skip(DEVICES.0 as usize + 1);
    let mut last = 0;
    let mut since = Instant::now();
    loop {
        let mut done = Vec::new();
        for (partition, _) in bulk() {
            let found = client.admin().checkpoint(partition, GROUP).await;
            done.push(found.ok().and_then(|found| found.next).map_or(0, |next| next.0));
        }
        if bulk().zip(&done).all(|((_, end), done)| *done >= end) {
            break;
        }
        let total = done.iter().sum();
        if total != last {
            (last, since) = (total, Instant::now());
        }
        if since.elapsed() > PROGRESS_TIMEOUT {
            return Err(format!("the function doesn't get to the end: it is at {done:?} of {ends:?}"));
        }
        sleep(RETRY_DELAY).await;
    }
    let device = device(client);
    let twin = Asker::new(doors, None, 0)?.insist(|| Call::new(Method::GET, &["twins", &device])).await;
    let twin = twin.json().map_err(|error| error.to_string())?;
    let counted = |partition: PartitionId| count_in(&twin, partition);
    let wrong = bulk().filter(|(partition, end)| counted(*partition).unwrap_or(0) != *end);
    let text = |(partition, end): (PartitionId, u64)| {
        format!(
            "P15: the function has counted {:?} records of {partition}, there are {end}",
            counted(partition)
        )
    };
    Ok(wrong.map(text).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The component fits the interface, which the encoder checks.
    #[test]
    fn the_app_is_written() {
        let folder = tempfile::tempdir().unwrap();
        COUNTER.write(folder.path(), "counted-1", 0).unwrap();
        assert!(std::fs::read(folder.path().join("count/function.wasm")).unwrap().starts_with(b"\0asm"));
    }
}
