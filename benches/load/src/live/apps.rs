//! Small function apps, the same in each kind of worker.
//!
//! Components are written as text with the canonical layout of `broker/services/wasm/wit/fleetline.wit`, so that none
//! of a language's runtime is in them: the benchmark measures the functions service, not a compiler.
//!
//! The sources in C#, Java and Go are in `apps/`, and `toolchain` compiles them.

use std::path::Path;

use serde_json::{Value, json};
use wit_component::{ComponentEncoder, StringEncoding, embed_component_metadata};
use wit_parser::Resolve;

use super::hub::{HUB, TARGET};
use crate::Outcome;

/// The consumer group of functions that read the stream.
pub const GROUP: &str = "bench";

/// The runtime of a function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A component inside of the node.
    Wasm,
    /// A process with the Python model v2.
    Python,
    /// A process with the Node model v4.
    Node,
    /// A C# app in the isolated worker model.
    CSharp,
    /// A JVM with the Java launcher.
    Java,
    /// A custom handler in Go.
    Go,
}

/// The job of an app.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Job {
    /// Answers HTTP requests to `/api/hello`.
    Hello,
    /// Takes records from the stream and does nothing with them.
    Take,
    /// Sends the body of each record to all clients of the SignalR hub, as the arguments of a call.
    Forward,
}

impl Job {
    /// The name of the function in the compiled apps.
    ///
    /// # Errors
    /// When they have no such function.
    pub fn function(self) -> Outcome<&'static str> {
        match self {
            Job::Hello => Ok("hello"),
            Job::Take => Ok("take"),
            Job::Forward => Err("forwarding is written as a component only".into()),
        }
    }
}

/// Writes an app into a folder; it gets `batch` records at the most at a time.
///
/// # Errors
/// When files can't be written, or there is no such app.
pub fn write(folder: &Path, kind: Kind, job: Job, batch: usize) -> Outcome<()> {
    std::fs::create_dir_all(folder)?;
    let mut host = json!({ "version": "2.0", "extensions": { "eventHubs": { "maxEventBatchSize": batch } } });
    let mut definition = json!({ "bindings": bindings(job) });
    match kind {
        Kind::Wasm => {
            write_function(folder, "function", &definition)?;
            std::fs::write(folder.join("function/function.wasm"), component(job)?)?;
        }
        // The build generates the definitions.
        Kind::CSharp => {}
        Kind::Java => {
            definition["scriptFile"] = json!("../bench.jar");
            definition["entryPoint"] = json!(format!("bench.Functions.{}", job.function()?));
            write_function(folder, job.function()?, &definition)?;
        }
        Kind::Go => {
            let description = json!({ "defaultExecutablePath": "handler" });
            host["customHandler"] =
                json!({ "description": description, "enableForwardingHttpRequest": true });
            write_function(folder, job.function()?, &definition)?;
        }
        Kind::Python => std::fs::write(folder.join("function_app.py"), python(job)?)?,
        Kind::Node => {
            std::fs::write(
                folder.join("package.json"),
                "{\"name\":\"bench\",\"private\":true,\"main\":\"app.js\"}",
            )?;
            std::fs::write(folder.join("app.js"), node(job)?)?;
        }
    }
    Ok(std::fs::write(folder.join("host.json"), host.to_string())?)
}

fn write_function(app: &Path, name: &str, definition: &Value) -> std::io::Result<()> {
    std::fs::create_dir_all(app.join(name))?;
    std::fs::write(app.join(name).join("function.json"), definition.to_string())
}

fn bindings(job: Job) -> Value {
    let events = json!({
        "type": "eventHubTrigger", "name": "events", "direction": "in", "cardinality": "many",
        "eventHubName": "messages/events", "consumerGroup": GROUP,
    });
    match job {
        Job::Hello => json!([
            { "type": "httpTrigger", "name": "request", "direction": "in", "authLevel": "anonymous", "route": "hello" },
            { "type": "http", "name": "$return", "direction": "out" },
        ]),
        Job::Take => json!([events]),
        Job::Forward => {
            json!([events, { "type": "signalR", "name": "pages", "direction": "out", "hubName": HUB }])
        }
    }
}

fn python(job: Job) -> Outcome<String> {
    let function = match job {
        Job::Hello => "@app.route(route='hello', auth_level=func.AuthLevel.ANONYMOUS)\n\
             def hello(req: func.HttpRequest) -> func.HttpResponse:\n    return func.HttpResponse('ok')\n"
            .to_owned(),
        Job::Take => format!(
            "@app.event_hub_message_trigger(arg_name='events', event_hub_name='messages/events', connection='Hub',\n\
             \x20   cardinality=func.Cardinality.MANY, consumer_group='{GROUP}')\n\
             def take(events: List[func.EventHubEvent]) -> None:\n    len(events)\n"
        ),
        Job::Forward => return Err("forwarding is written as a component only".into()),
    };
    Ok(format!(
        "from typing import List\nimport azure.functions as func\napp = func.FunctionApp()\n\n{function}"
    ))
}

fn node(job: Job) -> Outcome<String> {
    let function = match job {
        Job::Hello => {
            "app.http('hello', { authLevel: 'anonymous', handler: async () => ({ body: 'ok' }) });\n"
                .to_owned()
        }
        Job::Take => format!(
            "app.eventHub('take', {{ connection: 'Hub', eventHubName: 'messages/events', consumerGroup: '{GROUP}',\n\
             \x20 cardinality: 'many', handler: async (messages) => {{ messages.length; }} }});\n"
        ),
        Job::Forward => return Err("forwarding is written as a component only".into()),
    };
    Ok(format!("const {{ app }} = require('@azure/functions');\n{function}"))
}

const WIT: &str = include_str!("../../../../broker/services/wasm/wit/fleetline.wit");

/// Where constants stand; the result stands at 64.
const CONSTANTS: u32 = 1024;

/// Memory, an allocator that never frees (each batch has an instance of its own), and the result of `count` effects.
const HEAD: &str = r#"
  (memory (export "memory") 2)
  (global $heap (mut i32) (i32.const 65536))
  (func $alloc (export "cabi_realloc") (param $old i32) (param $size i32) (param $align i32) (param $new i32) (result i32)
    (local $at i32)
    (local.set $at (i32.and (i32.add (global.get $heap) (i32.const 7)) (i32.const -8)))
    (global.set $heap (i32.add (local.get $at) (local.get $new)))
    (block $enough
      (br_if $enough (i32.le_u (global.get $heap) (i32.shl (memory.size) (i32.const 16))))
      (drop (memory.grow (i32.add (i32.const 1) (i32.shr_u (local.get $new) (i32.const 16))))))
    (local.get $at))
  (func $effects (param $list i32) (param $count i32) (result i32)
    (i32.store (i32.const 68) (local.get $list))
    (i32.store (i32.const 72) (local.get $count))
    (i32.const 64))
"#;

/// An effect has 56 bytes: its case, and from 4 on what the case holds.
const RESPOND: &str = r#"
  (i32.store (i32.const 128) (i32.const 5))
  (i32.store (i32.const 132) (i32.const 200))
  (i32.store (i32.const 144) (i32.const 1024))
  (i32.store (i32.const 148) (i32.const 2))
  (call $effects (i32.const 128) (i32.const 1))"#;

/// An event has 88 bytes, its body's place and length at 76. A message to everybody is case 0 with its target at 16 and
/// its arguments at 24; all else in it is zero, as fresh memory is.
const FORWARD: &str = r#"
  (local $event i32) (local $effect i32) (local $left i32) (local $list i32)
  (local.set $event (i32.load offset=36 (local.get $batch)))
  (local.set $left (i32.load offset=40 (local.get $batch)))
  (local.set $list (call $alloc (i32.const 0) (i32.const 0) (i32.const 8) (i32.mul (local.get $left) (i32.const 56))))
  (local.set $effect (local.get $list))
  (block $done
    (loop $next
      (br_if $done (i32.eqz (local.get $left)))
      (i32.store offset=16 (local.get $effect) (i32.const 1024))
      (i32.store offset=20 (local.get $effect) (i32.const TARGET_BYTES))
      (i64.store offset=24 align=4 (local.get $effect) (i64.load offset=76 align=4 (local.get $event)))
      (local.set $event (i32.add (local.get $event) (i32.const 88)))
      (local.set $effect (i32.add (local.get $effect) (i32.const 56)))
      (local.set $left (i32.sub (local.get $left) (i32.const 1)))
      (br $next)))
  (call $effects (local.get $list) (i32.load offset=40 (local.get $batch)))"#;

fn component(job: Job) -> Outcome<Vec<u8>> {
    let (constant, body) = match job {
        Job::Hello => ("ok", RESPOND.to_owned()),
        Job::Take => ("", "(call $effects (i32.const 0) (i32.const 0))".to_owned()),
        Job::Forward => (TARGET, FORWARD.replace("TARGET_BYTES", &TARGET.len().to_string())),
    };
    let text = format!(
        "(module {HEAD} (data (i32.const {CONSTANTS}) \"{constant}\")
           (func (export \"handle-batch\") (param $batch i32) (result i32) {body}))"
    );
    let mut resolve = Resolve::default();
    let package = resolve.push_str("fleetline.wit", WIT)?;
    let world = resolve.select_world(&[package], Some("function"))?;
    let mut module = wat::parse_str(text)?;
    embed_component_metadata(&mut module, &resolve, world, StringEncoding::UTF8, false)?;
    Ok(ComponentEncoder::default().module(&module)?.encode()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every app that there is can be written; components are valid, which the encoder checks.
    #[test]
    fn apps_are_written() {
        let folder = tempfile::tempdir().unwrap();
        for kind in [Kind::Wasm, Kind::Python, Kind::Node, Kind::Java, Kind::Go] {
            for job in [Job::Hello, Job::Take, Job::Forward] {
                let written = write(&folder.path().join(format!("{kind:?}{job:?}")), kind, job, 100);
                assert_eq!(written.is_ok(), kind == Kind::Wasm || job != Job::Forward, "{kind:?} {job:?}");
            }
        }
        let component = folder.path().join("WasmForward/function/function.wasm");
        assert!(std::fs::read(component).unwrap().starts_with(b"\0asm"));
    }
}
