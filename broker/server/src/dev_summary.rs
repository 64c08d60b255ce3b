//! The text that `fleetline dev` prints once it is ready: a warning, connection strings and addresses.
//!
//! Invariant: only the publicly known keys are printed. The output often ends up in the log of a CI job, and a hub file may
//! have replaced these keys with secret ones.

use std::io::Write;
use std::time::Duration;

use fleetline_cli::{ContextArgs, HubArgs, console_addresses};
use fleetline_config::NodeConfig;
use fleetline_node::development::{DEVICE, EMULATOR_EVENT_HUB, EMULATOR_KEY, EMULATOR_POLICY, KEY};
use serde_json::Value;

/// The port that clients of the Event Hubs emulator use by default.
const EMULATOR_PORT: u64 = 5672;
const CONSOLE_LINK_LIFETIME: Duration = Duration::from_secs(12 * 3600);

/// Prints the summary to standard output. This call blocks.
pub fn print(config: &NodeConfig) {
    let context = ContextArgs { context: config.data.join("client") };
    let mut text = format!(
        "\nThe development hub is ready on {}.\nNOT FOR PRODUCTION: its keys are public, so anyone who reaches its ports \
         controls it.\n\n",
        config.listen.ip()
    );
    match crate::ready::hub_json(&context) {
        Ok(hub) => text.extend(rows(&hub, &context).map(|(name, value)| format!("{name:<12}{value}\n"))),
        Err(error) => tracing::warn!(%error, "the connection strings can't be read"),
    }
    // A closed standard output must not stop the hub.
    drop(writeln!(std::io::stdout(), "{text}"));
}

fn rows(hub: &Value, context: &ContextArgs) -> impl Iterator<Item = (&'static str, String)> {
    let host = hub["hostName"].as_str().unwrap_or_default();
    let port = |name: &str| hub["publicPorts"][name].as_u64();
    let with_key =
        |value: &Value, key: &str| value.as_str().filter(|text| text.contains(key)).map(str::to_owned);
    let service = with_key(&hub["connectionStrings"]["iothubowner"], KEY);
    let has_emulator = with_key(&hub["connectionStrings"][EMULATOR_POLICY], EMULATOR_KEY).is_some();
    let emulator = port("amqpPlain").filter(|_| has_emulator).map(|port| {
        let port = if port == EMULATOR_PORT { String::new() } else { format!(":{port}") };
        format!(
            "Endpoint=sb://{host}{port};SharedAccessKeyName={EMULATOR_POLICY};SharedAccessKey={EMULATOR_KEY};\
             UseDevelopmentEmulator=true;"
        )
    });
    let event_hubs = format!("event hubs: {EMULATOR_EVENT_HUB}, and hub for the telemetry of devices");
    let event_hubs = emulator.is_some().then_some(event_hubs);
    let console = console_addresses(context, &HubArgs::default(), CONSOLE_LINK_LIFETIME, None).ok();
    let console = console.filter(|_| service.is_some()).map(|links| links.plain.unwrap_or(links.https));
    let ports = |names: [&str; 4]| {
        let open = ["HTTP", "MQTT", "AMQP", "Kafka"].into_iter().zip(names);
        let open: Vec<_> =
            open.filter_map(|(protocol, name)| Some(format!("{protocol} {}", port(name)?))).collect();
        (!open.is_empty()).then(|| open.join(", "))
    };
    let ca_file = hub["authority"].as_str();
    let hint = |command: &str| Some(format!("not shown; run `fleetline {command}`"));
    let rows = [
        ("Service", service.or_else(|| hint("connection-string"))),
        ("Device", Some(format!("HostName={host};DeviceId={DEVICE};SharedAccessKey={KEY}"))),
        ("Event Hubs", emulator),
        ("", event_hubs),
        ("SignalR", with_key(&hub["realtime"], KEY).or_else(|| hint("signalr connection-string"))),
        ("With TLS", ports(["https", "mqtt", "amqp", "kafka"])),
        ("Without TLS", ports(["httpPlain", "mqttPlain", "amqpPlain", "kafkaPlain"])),
        ("CA file", ca_file.map(str::to_owned)),
        ("CA URL", ca_file.and(port("httpPlain")).map(|port| format!("http://{host}:{port}/ca.pem"))),
        ("Console", console.or_else(|| hint("console"))),
    ];
    rows.into_iter().filter_map(|(name, value)| Some((name, value?)))
}
