//! Creates, shows, updates and deletes devices and modules, and prints their connection strings.
//!
//! An update sends back the identity that the hub returned, with its etag. That preserves fields unknown to this
//! tool, and detects a concurrent change.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use fleetline_client::rest::{Authentication, Identity, Target};
use fleetline_iothub::connection_string::ConnectionString;
use fleetline_saved::escape;
use http::Method;
use serde_json::{Value, json};

use super::{ConnectionStringArgs, CreateArgs, ModulesCommand, UpdateArgs};
use crate::output::Format;
use crate::rest::{Call, Rest};
use crate::{CliError, ContextArgs};

/// Bytes of a key, as IoT Hub makes them.
const KEY_BYTES: usize = 32;

/// Creates a device and returns its connection string.
pub(super) async fn create(rest: &mut Rest, args: &CreateArgs) -> Result<String, CliError> {
    let authentication = match (&args.thumbprint, args.ca) {
        (Some(thumbprint), _) => Authentication::Thumbprint(thumbprint.clone()),
        (None, true) => Authentication::CertificateAuthority,
        (None, false) => Authentication::Key(args.key.clone()),
    };
    let device = Identity::new(&args.id, authentication)
        .enabled(!args.disabled)
        .with("capabilities", json!({"iotEdge": args.edge}));
    let made = rest.client().create_identity(&device).await?;
    connect_by(rest, made.json())
}

pub(super) async fn get(rest: &mut Rest, device: &str, module: Option<&str>) -> Result<Value, CliError> {
    Ok(rest.client().identity(Target::new(device, module)).await?.into_json())
}

/// The primary key of an identity that has one.
pub(super) fn primary_key(identity: &Value) -> Option<&str> {
    identity["authentication"]["symmetricKey"]["primaryKey"].as_str().filter(|key| !key.is_empty())
}

/// The connection string of an identity as the hub gave it.
fn connect_by(rest: &Rest, identity: &Value) -> Result<String, CliError> {
    let text = |name: &str| identity[name].as_str().map(str::to_owned);
    let mut string = ConnectionString {
        host_name: rest.hub().name.clone(),
        device_id: text("deviceId"),
        module_id: text("moduleId"),
        ..ConnectionString::default()
    };
    match identity["authentication"]["type"].as_str().unwrap_or("sas") {
        "selfSigned" | "certificateAuthority" => string.x509 = true,
        "none" => {
            return Err(CliError::Failed(
                "the identity has no credentials, so no client can connect with it".to_owned(),
            ));
        }
        _ => {
            let key = primary_key(identity).ok_or_else(|| {
                CliError::Failed(
                    "the hub did not return the key\nhint: a policy with the RegistryRead permission is needed, see --policy"
                        .to_owned(),
                )
            })?;
            string.shared_access_key = Some(key.to_owned());
        }
    }
    say_if_dotless(&string.host_name);
    Ok(string.to_string())
}

/// A hint for a host name without a dot. `None` if it has a dot.
fn without_dot(host: &str) -> Option<&'static str> {
    (!host.contains('.')).then_some(
        "hint: SDKs for C and Java refuse a host name without a dot. On this machine, use \
         HostName=127.0.0.1; for other machines, name the hub: fleetline serve --hub-name hub.example.com",
    )
}

fn say_if_dotless(host: &str) {
    if let Some(hint) = without_dot(host) {
        progress!("{hint}");
    }
}

/// `fleetline connection-string`.
pub(crate) async fn connection_string(
    context: &ContextArgs,
    args: &ConnectionStringArgs,
) -> Result<String, CliError> {
    let Some(device) = &args.device else {
        if let Some(name) = &args.event_hubs {
            return super::event_hubs::connection_string(context, &args.hub, name);
        }
        let text = args.hub.text(&context.context)?;
        if let Ok(string) = ConnectionString::parse(&text) {
            say_if_dotless(&string.host_name);
        }
        return Ok(text);
    };
    of_identity(&mut Rest::new(args.hub.find(context)?), device, args.module.as_deref()).await
}

async fn of_identity(rest: &mut Rest, device: &str, module: Option<&str>) -> Result<String, CliError> {
    let identity = get(rest, device, module).await?;
    connect_by(rest, &identity)
}

/// Describes a device.
pub(super) async fn show(rest: &mut Rest, id: &str, json: bool) -> Result<String, CliError> {
    let device = get(rest, id, None).await?;
    if json {
        return Ok(format!("{device:#}"));
    }
    let text = |name: &str| crate::query::cell(&device[name]);
    let edge = if device["capabilities"]["iotEdge"] == true { "  (IoT Edge)" } else { "" };
    let reason = device["statusReason"].as_str().map(|reason| format!("  ({reason})")).unwrap_or_default();
    let state = match text("connectionStateUpdatedTime").as_str() {
        "never" | "-" => text("connectionState"),
        time if device["connectionState"] == "Connected" => format!("Connected since {time}"),
        time => {
            let reason = disconnect_reason(rest, id).await.map(|reason| format!(" ({reason})"));
            format!("{} since {time}{}", text("connectionState"), reason.unwrap_or_default())
        }
    };
    let lines = [
        ("device", format!("{}{edge}", text("deviceId"))),
        ("status", format!("{}{reason}", text("status"))),
        ("state", state),
        ("last activity", text("lastActivityTime")),
        ("authentication", crate::query::cell(&device["authentication"]["type"])),
        ("messages waiting", text("cloudToDeviceMessageCount")),
        ("generation", text("generationId")),
        ("etag", text("etag")),
        ("connects with", format!("`fleetline connection-string --device {}`", text("deviceId"))),
    ];
    let refused = last_refusal(rest, id).await.map(|refusal| ("last refused", refusal));
    let lines = lines.into_iter().chain(refused);
    Ok(lines.map(|(name, value)| format!("{name:<17} {value}")).collect::<Vec<_>>().join("\n"))
}

/// Why a device's last connection has ended. `None` if the hub does not report it.
async fn disconnect_reason(rest: &Rest, id: &str) -> Option<String> {
    rest.client().device_health(id).await.ok()?.disconnect_reason().map(crate::health_output::line)
}

/// When, where and why a device was last refused. `None` if no node has a record.
async fn last_refusal(rest: &mut Rest, id: &str) -> Option<String> {
    let refusal = rest.call(Call::new(Method::GET, &["hub", "refusals", id])).await.ok()?.json().ok()?;
    let text = |name: &str| refusal[name].as_str();
    Some(format!("{} at node {}, {}", text("time")?, refusal["node"], text("reason")?))
}

/// Updates a device and returns the text to print.
pub(super) async fn update(rest: &mut Rest, args: &UpdateArgs, format: Format) -> Result<String, CliError> {
    if args.stolen {
        return revoke_keys(rest, &args.id, format).await;
    }
    let mut device = get(rest, &args.id, None).await?;
    let status = match (args.enable, args.disable) {
        (true, _) => Some("enabled"),
        (_, true) => Some("disabled"),
        _ => None,
    };
    if let Some(status) = status {
        device["status"] = status.into();
        // The reason for the previous status does not apply to the new status.
        device["statusReason"] = args.reason.clone().into();
    } else if let Some(reason) = &args.reason {
        device["statusReason"] = reason.clone().into();
    }
    if args.rotate_key {
        rotate_key(&mut device, new_key()?)?;
    }
    let changed = rest.client().update_identity(&Identity::from(device)).await?.into_json();
    if args.rotate_key {
        progress!("the old key stays valid as the secondary key\nhint: if it was stolen, add --stolen");
    }
    let rotated = args.rotate_key.then(|| connect_by(rest, &changed)).transpose()?;
    let data = json!({ "deviceId": args.id, "status": changed["status"], "connectionString": rotated });
    let text =
        rotated.unwrap_or_else(|| format!("{} is {}", args.id, crate::query::cell(&changed["status"])));
    Ok(format.text_or_json(&text, &data))
}

/// Has the hub replace both keys of a device, and the credentials of its modules.
async fn revoke_keys(rest: &mut Rest, id: &str, format: Format) -> Result<String, CliError> {
    let answer = rest.call(Call::new(Method::POST, &["hub", "devices", id, "revoke-keys"])).await?.json()?;
    let keys = json!({ "symmetricKey": { "primaryKey": answer["primaryKey"] } });
    let text = connect_by(rest, &json!({ "deviceId": id, "authentication": keys }))?;
    let texts = |name: &str| answer[name].as_array().into_iter().flatten().filter_map(Value::as_str);
    progress!("both keys of {id} are replaced, and their connections and uploads have ended");
    for module in texts("modules") {
        progress!("the module {} has new keys: delete it if it isn't yours", escape::line(module));
    }
    texts("remaining").for_each(|line| progress!("note: {}", escape::line(line)));
    let data = json!({
        "deviceId": id, "status": answer["status"], "connectionString": text,
        "modules": answer["modules"], "remaining": answer["remaining"],
    });
    Ok(format.text_or_json(&text, &data))
}

/// Rotates the keys. The primary key becomes the secondary key, so clients that use it stay connected.
fn rotate_key(device: &mut Value, new: String) -> Result<(), CliError> {
    let Some(present) = primary_key(device).map(str::to_owned) else {
        return Err(CliError::Usage(
            "the device has no key: it uses another authentication type (`fleetline device show ID`)"
                .to_owned(),
        ));
    };
    device["authentication"]["symmetricKey"] = json!({"primaryKey": new, "secondaryKey": present});
    Ok(())
}

fn new_key() -> Result<String, CliError> {
    let mut bytes = [0; KEY_BYTES];
    getrandom::fill(&mut bytes).map_err(|error| CliError::Failed(format!("no random bytes: {error}")))?;
    Ok(STANDARD.encode(bytes))
}

/// Removes a device or module, whatever its etag.
pub(super) async fn delete(rest: &mut Rest, device: &str, module: Option<&str>) -> Result<String, CliError> {
    rest.client().delete_identity(Target::new(device, module)).await?;
    Ok(match module {
        Some(module) => format!("module {module} of {device} is removed"),
        None => format!("{device} is removed"),
    })
}

/// `fleetline device modules ID …`.
pub(super) async fn modules(
    rest: &mut Rest,
    device: &str,
    command: ModulesCommand,
    format: Format,
) -> Result<String, CliError> {
    match command {
        ModulesCommand::List { json } => {
            let modules = rest.client().modules(device).await?;
            let modules: Value = modules.into_iter().map(Identity::into_json).collect();
            Ok(if json { format!("{modules:#}") } else { table(&modules) })
        }
        ModulesCommand::Create { module } => {
            let new = Identity::new(Target::new(device, Some(module.as_str())), Authentication::Key(None));
            let made = rest.client().create_identity(&new).await?;
            let text = connect_by(rest, made.json())?;
            let data = json!({ "deviceId": device, "moduleId": module, "connectionString": text });
            Ok(format.text_or_json(&text, &data))
        }
        ModulesCommand::Delete { module } => delete(rest, device, Some(&module)).await,
    }
}

fn table(modules: &Value) -> String {
    let mut lines = vec![format!("{:<32} {:<13} {}", "module", "state", "last activity")];
    for module in modules.as_array().into_iter().flatten() {
        let text = |name: &str| crate::query::cell(&module[name]);
        let state = text("connectionState");
        lines.push(format!("{:<32} {state:<13} {}", text("moduleId"), text("lastActivityTime")));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::super::parsed;
    use super::*;
    use crate::fake_hub::{FakeHub, fake_response};

    const DEVICE: &str = r#"{"deviceId":"d","etag":"AAAAAAAAAAE=","status":"enabled","statusReason":null,
        "connectionState":"Disconnected","connectionStateUpdatedTime":"0001-01-01T00:00:00Z",
        "lastActivityTime":"2026-01-31T12:00:00Z","cloudToDeviceMessageCount":2,"generationId":"7",
        "capabilities":{"iotEdge":false},"future":{"a":1},
        "authentication":{"type":"sas","symmetricKey":{"primaryKey":"b25l","secondaryKey":"dHdv"},
        "x509Thumbprint":{"primaryThumbprint":null,"secondaryThumbprint":null}}}"#;

    /// A device with a key: the hub makes it, and its string names hub and device.
    #[tokio::test]
    async fn create_with_keys() {
        let mut hub = FakeHub::start(vec![fake_response(200, DEVICE), fake_response(200, DEVICE)]).await;
        let mut rest = hub.rest();
        let line = create(&mut rest, &parsed(&["d"])).await.unwrap();
        assert_eq!(line, "HostName=localhost;DeviceId=d;SharedAccessKey=b25l");
        let asked = hub.asked().await;
        assert_eq!(asked.line, "PUT /devices/d?api-version=2021-04-12");
        assert_eq!(asked.header("if-match"), "");
        let body = asked.json();
        assert_eq!(body["status"], "enabled");
        assert_eq!(body["authentication"]["symmetricKey"]["primaryKey"], Value::Null);

        create(&mut rest, &parsed(&["d", "--key", "a2V5", "--edge", "--disabled"])).await.unwrap();
        let body = hub.asked().await.json();
        assert_eq!((&body["status"], &body["capabilities"]["iotEdge"]), (&"disabled".into(), &true.into()));
        assert_eq!(body["authentication"]["symmetricKey"]["primaryKey"], "a2V5");
    }

    /// Devices with certificates have no key in their string.
    #[tokio::test]
    async fn create_with_certificates() {
        let own = r#"{"deviceId":"d","authentication":{"type":"selfSigned"}}"#;
        let of_authority = r#"{"deviceId":"d","authentication":{"type":"certificateAuthority"}}"#;
        let mut hub = FakeHub::start(vec![fake_response(200, own), fake_response(200, of_authority)]).await;
        let mut rest = hub.rest();
        let print = "AA".repeat(32);
        let line = create(&mut rest, &parsed(&["d", "--thumbprint", &print])).await.unwrap();
        assert_eq!(line, "HostName=localhost;DeviceId=d;x509=true");
        let body = hub.asked().await.json();
        assert_eq!(body["authentication"]["type"], "selfSigned");
        assert_eq!(body["authentication"]["x509Thumbprint"]["primaryThumbprint"], print);
        let line = create(&mut rest, &parsed(&["d", "--ca"])).await.unwrap();
        assert_eq!(line, "HostName=localhost;DeviceId=d;x509=true");
        assert_eq!(hub.asked().await.json()["authentication"], json!({"type": "certificateAuthority"}));
    }

    /// A change goes back under the etag that it was read with, with all that was there.
    #[tokio::test]
    async fn updates_keep_the_rest() {
        let off = DEVICE.replace("\"enabled\"", "\"disabled\"");
        let mut hub = FakeHub::start(vec![fake_response(200, DEVICE), fake_response(200, &off)]).await;
        let args = parsed(&["d", "--disable", "--reason", "stolen"]);
        assert_eq!(update(&mut hub.rest(), &args, Format::Text).await.unwrap(), "d is disabled");
        assert_eq!(hub.asked().await.line, "GET /devices/d?api-version=2021-04-12");
        let put = hub.asked().await;
        assert_eq!(put.header("if-match"), "\"AAAAAAAAAAE=\"");
        let body = put.json();
        assert_eq!((&body["status"], &body["statusReason"]), (&"disabled".into(), &"stolen".into()));
        assert_eq!(body["future"], json!({"a": 1}));
        assert_eq!(body["authentication"]["symmetricKey"]["primaryKey"], "b25l");
    }

    /// The key that the device uses now goes on to work; one without a key has none to roll.
    #[tokio::test]
    async fn keys_roll() {
        let mut hub = FakeHub::start(vec![
            fake_response(200, DEVICE),
            fake_response(200, DEVICE),
            fake_response(
                200,
                r#"{"authentication":{"type":"selfSigned","symmetricKey":{"primaryKey":null}}}"#,
            ),
        ])
        .await;
        let mut rest = hub.rest();
        let args = parsed(&["d", "--rotate-key"]);
        let line = update(&mut rest, &args, Format::Text).await.unwrap();
        assert!(line.starts_with("HostName=localhost;DeviceId=d;"), "{line}");
        hub.asked().await;
        let keys = hub.asked().await.json()["authentication"]["symmetricKey"].clone();
        assert_eq!(keys["secondaryKey"], "b25l");
        let new = STANDARD.decode(keys["primaryKey"].as_str().unwrap()).unwrap();
        assert_eq!(new.len(), KEY_BYTES);
        assert_ne!(new, [0; KEY_BYTES]);
        assert_eq!(update(&mut rest, &args, Format::Text).await.unwrap_err().exit_code(), 2);
    }

    /// The text output has no key; the JSON output is the hub's response.
    #[tokio::test]
    async fn shown_without_secrets() {
        let refused = r#"{"deviceId":"d","time":"2026-12-21T13:00:00.000Z","node":2,"reason":"MQTT: token has expired"}"#;
        let hub = FakeHub::start(vec![
            fake_response(200, DEVICE),
            fake_response(200, refused),
            fake_response(200, DEVICE),
        ])
        .await;
        let mut rest = hub.rest();
        let shown = show(&mut rest, "d", false).await.unwrap();
        assert!(!shown.contains("b25l"), "{shown}");
        assert!(
            shown.ends_with("last refused      2026-12-21T13:00:00.000Z at node 2, MQTT: token has expired"),
            "{shown}"
        );
        assert!(shown.contains("state             Disconnected\n"), "{shown}");
        assert!(show(&mut rest, "d", true).await.unwrap().contains("b25l"));
    }

    #[tokio::test]
    async fn show_has_the_disconnect_reason_if_the_hub_reports_it() {
        let device = DEVICE.replace("0001-01-01", "2027-01-11");
        for (health, reason) in [
            (fake_response(200, r#"{"disconnectReason":"keepAliveTimeout"}"#), " (keepAliveTimeout)"),
            (fake_response(404, ""), ""),
        ] {
            let hub = FakeHub::start(vec![fake_response(200, &device), health, fake_response(404, "")]).await;
            let shown = show(&mut hub.rest(), "d", false).await.unwrap();
            assert!(shown.contains(&format!("Disconnected since 2027-01-11T00:00:00Z{reason}\n")), "{shown}");
        }
    }

    /// Deleting doesn't ask for an etag; a device that isn't there is told with what to do.
    #[tokio::test]
    async fn deletions() {
        let gone = r#"{"Message":"ErrorCode:DeviceNotFound;device x is not registered"}"#;
        let mut hub = FakeHub::start(vec![fake_response(204, ""), fake_response(404, gone)]).await;
        let mut rest = hub.rest();
        assert_eq!(delete(&mut rest, "d", None).await.unwrap(), "d is removed");
        let asked = hub.asked().await;
        assert_eq!(
            (asked.line.as_str(), asked.header("if-match")),
            ("DELETE /devices/d?api-version=2021-04-12", "*")
        );
        let error = delete(&mut rest, "x", None).await.unwrap_err().to_string();
        assert!(error.starts_with("device x is not registered (DeviceNotFound)\nhint: "), "{error}");
    }

    /// Modules have strings of their own.
    #[tokio::test]
    async fn modules_of_a_device() {
        let module = r#"{"deviceId":"d","moduleId":"m","connectionState":"Connected",
            "authentication":{"type":"sas","symmetricKey":{"primaryKey":"b25l"}}}"#;
        let mut hub = FakeHub::start(vec![
            fake_response(200, module),
            fake_response(200, &format!("[{module}]")),
            fake_response(200, module),
            fake_response(204, ""),
        ])
        .await;
        let mut rest = hub.rest();
        let create = ModulesCommand::Create { module: "m".to_owned() };
        let string = "HostName=localhost;DeviceId=d;ModuleId=m;SharedAccessKey=b25l";
        assert_eq!(modules(&mut rest, "d", create, Format::Text).await.unwrap(), string);
        assert_eq!(hub.asked().await.line, "PUT /devices/d/modules/m?api-version=2021-04-12");
        let list = modules(&mut rest, "d", ModulesCommand::List { json: false }, Format::Text).await.unwrap();
        assert!(list.contains("\nm  ") && list.contains("Connected") && !list.contains("b25l"), "{list}");
        assert_eq!(hub.asked().await.line, "GET /devices/d/modules?api-version=2021-04-12");
        assert_eq!(of_identity(&mut rest, "d", Some("m")).await.unwrap(), string);
        hub.asked().await;
        let delete = ModulesCommand::Delete { module: "m".to_owned() };
        modules(&mut rest, "d", delete, Format::Text).await.unwrap();
        assert_eq!(hub.asked().await.line, "DELETE /devices/d/modules/m?api-version=2021-04-12");
    }

    /// Only names that the SDKs refuse bring the hint.
    #[test]
    fn names_without_a_dot() {
        assert!(without_dot("localhost").is_some_and(|hint| hint.contains("HostName=127.0.0.1")));
        assert_eq!((without_dot("hub.example"), without_dot("10.0.0.1")), (None, None));
    }

    /// The policy's string is printed as it is; no hub is asked.
    #[tokio::test]
    async fn strings_of_policies() {
        let folder = tempfile::tempdir().unwrap();
        let file = r#"{"connectionStrings":{"service":"HostName=h;SharedAccessKeyName=service;SharedAccessKey=b25l"}}"#;
        std::fs::write(folder.path().join("hub.json"), file).unwrap();
        let context = ContextArgs { context: folder.path().to_owned() };
        let hub = crate::HubArgs { policy: Some("service".to_owned()), ..Default::default() };
        let args = ConnectionStringArgs { hub, device: None, module: None, event_hubs: None };
        let string = connection_string(&context, &args).await.unwrap();
        assert_eq!(string, "HostName=h;SharedAccessKeyName=service;SharedAccessKey=b25l");
    }
}
