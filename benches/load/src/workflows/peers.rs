//! Starts the systems that `chain-3` is compared with: Temporal's development server, and Node-RED.

use std::net::SocketAddr;
use std::path::Path;

use serde_json::{Value, json};

use crate::process::{Servers, free_ports, version};
use crate::{Outcome, install};

const NODE_RED: &str = "node-red@4.1";
const TEMPORAL_SDK: &str = "temporalio==1.35.0";
const TEMPORAL_WORKER: &str = include_str!("temporal_worker.py");

fn local(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Starts Temporal with a database file. Returns the server, its worker, and the URL that starts a run.
pub async fn temporal() -> Outcome<(Servers, Servers, String)> {
    let binary =
        install::on_path("temporal", "install Temporal's CLI, which conda-forge has as temporalio-cli")?;
    eprintln!("  {}", version(&binary));
    let python = install::pip(TEMPORAL_SDK)?.join("python");
    let ports = free_ports(2)?;
    let grpc_port = ports[0].to_string();
    let mut server = Servers::new()?;
    server.environment.push(("TEMPORAL_VERSION_CHECK_DISABLED", "1".into()));
    let database = server.root().join("temporal.db").display().to_string();
    server.start(
        &binary,
        [
            "server",
            "start-dev",
            "--headless",
            "--ip",
            "127.0.0.1",
            "--port",
            &grpc_port,
            "--db-filename",
            &database,
        ],
    )?;
    server.wait_listening(local(ports[0])).await?;

    let mut worker = Servers::new()?;
    let script = worker.root().join("temporal_worker.py");
    std::fs::write(&script, TEMPORAL_WORKER)?;
    worker.start(&python, [script.display().to_string(), grpc_port, ports[1].to_string()])?;
    worker.wait_listening(local(ports[1])).await?;
    Ok((server, worker, format!("http://{}/", local(ports[1]))))
}

/// Starts Node-RED with a flow that posts each request to `target` this many times. Also returns the flow's URL.
pub async fn node_red(target: &str, calls: usize) -> Outcome<(Servers, String)> {
    let program = install::npm("bench-node-red", &[NODE_RED])?.join("node_modules/node-red/red.js");
    let address = local(free_ports(1)?[0]);
    let mut server = Servers::new()?;
    let directory = server.root().to_owned();
    let settings = json!({
        "uiHost": address.ip(),
        "uiPort": address.port(),
        "flowFile": "flows.json",
        "httpAdminRoot": false,
        "telemetry": { "enabled": false, "updateNotification": false },
    });
    std::fs::write(directory.join("settings.js"), format!("module.exports = {settings};"))?;
    std::fs::write(directory.join("flows.json"), flow(target, calls).to_string())?;
    server.environment.push(("no_proxy", "127.0.0.1".into()));
    server.start(Path::new("node"), [program.as_os_str(), "--userDir".as_ref(), directory.as_os_str()])?;
    server.wait_listening(address).await?;
    Ok((server, format!("http://{address}/chain")))
}

fn flow(target: &str, calls: usize) -> Value {
    let set_payload = |to: &str, kind: &str| {
        let set = json!({ "t": "set", "p": "payload", "pt": "msg", "to": to, "tot": kind });
        json!({ "type": "change", "rules": [set, { "t": "delete", "p": "headers", "pt": "msg" }] })
    };
    let mut nodes = vec![json!({ "type": "http in", "url": "/chain", "method": "post" })];
    for _ in 0..calls {
        nodes.push(set_payload("req.body", "msg"));
        nodes.push(
            json!({ "type": "http request", "method": "POST", "url": target, "ret": "txt", "persist": true }),
        );
    }
    nodes.extend([set_payload("ok", "str"), json!({ "type": "http response" })]);
    let last = nodes.len() - 1;
    for (number, node) in nodes.iter_mut().enumerate() {
        node["id"] = json!(format!("n{number}"));
        node["wires"] = if number < last { json!([[format!("n{}", number + 1)]]) } else { json!([]) };
        // A node without a position would be a configuration node.
        node["x"] = json!(100);
        node["y"] = json!(100 * number);
        node["z"] = json!("tab");
    }
    nodes.push(json!({ "id": "tab", "type": "tab" }));
    nodes.into()
}
