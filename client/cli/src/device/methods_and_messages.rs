//! Invokes direct methods and sends cloud-to-device messages.

use std::io::Read;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use fleetline_client::TimestampMs;
use fleetline_client::rest::{Feedback, Message, MethodCall, Target};
use fleetline_iothub::limits::C2D_MESSAGE_BYTES_MAX;
use serde_json::Value;

use super::{Ack, InvokeArgs, SendArgs, json_argument};
use crate::CliError;
use crate::output::Format;
use crate::rest::Rest;
use crate::user_files::unreadable;

/// Invokes a direct method and returns the device's status and payload.
pub(super) async fn invoke(rest: &mut Rest, args: &InvokeArgs) -> Result<Value, CliError> {
    let payload = args.payload.as_deref().map(|text| json_argument("payload", text)).transpose()?;
    let call = MethodCall::new(&args.method, payload.unwrap_or(Value::Null))
        .response_timeout(Duration::from_secs(args.timeout.into()))
        .connect_timeout(Duration::from_secs(args.connect_timeout.into()));
    Ok(rest.client().invoke(Target::new(&args.id, args.module.as_deref()), &call).await?.into_json())
}

/// Queues a cloud-to-device message and returns the text to print.
pub(super) async fn send(rest: &mut Rest, args: &SendArgs, format: Format) -> Result<String, CliError> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let target = Target::new(&args.id, args.module.as_deref());
    let message = message(args, now.as_millis() as u64)?;
    let queued = rest.client().queue_message(target, &message).await?;
    let id = queued.message_id;
    let text = format!("message {} waits for {}", if id.is_empty() { "-" } else { &id }, args.id);
    Ok(format.text_or_json(&text, &serde_json::json!({ "deviceId": args.id, "messageId": id })))
}

fn message(args: &SendArgs, now_ms: u64) -> Result<Message, CliError> {
    let mut message = Message::new(body(args)?);
    message.message_id = args.message_id.clone();
    message.content_type = args.content_type.clone();
    message.expiry =
        args.expires.map(|seconds| TimestampMs(now_ms.saturating_add(seconds.saturating_mul(1000))));
    message.feedback = match args.ack {
        Ack::None => None,
        Ack::Positive => Some(Feedback::Positive),
        Ack::Negative => Some(Feedback::Negative),
        Ack::Full => Some(Feedback::Full),
    };
    message.properties = args.property.clone();
    Ok(message)
}

fn body(args: &SendArgs) -> Result<Bytes, CliError> {
    let Some(file) = &args.file else {
        return Ok(args.body.clone().unwrap_or_default().into());
    };
    let mut bytes = Vec::new();
    // Read one byte beyond the limit at most. The hub would refuse more anyway, and the file may be huge.
    let limit = C2D_MESSAGE_BYTES_MAX as u64 + 1;
    let read = if file.as_path() == Path::new("-") {
        std::io::stdin().lock().take(limit).read_to_end(&mut bytes)
    } else {
        std::fs::File::open(file).and_then(|file| file.take(limit).read_to_end(&mut bytes))
    };
    match read.map_err(|error| unreadable(file, error))? {
        count if count > C2D_MESSAGE_BYTES_MAX => Err(CliError::Failed(format!(
            "{} exceeds the message size limit of {C2D_MESSAGE_BYTES_MAX} bytes\nhint: send a URL \
             from which the device can fetch the data",
            file.display()
        ))),
        _ => Ok(bytes.into()),
    }
}

#[cfg(test)]
mod tests {
    use fleetline_iothub::bag::HEADER_CASE;
    use serde_json::json;

    use super::super::parsed;
    use super::*;
    use crate::fake_hub::{FakeHub, fake_response};

    /// A call goes out with both times; what the device says comes back whole.
    #[tokio::test]
    async fn methods() {
        let answer = r#"{"status":404,"payload":{"why":"no such thing"}}"#;
        let mut hub = FakeHub::start(vec![
            fake_response(200, answer),
            fake_response(200, "{\"status\":200,\"payload\":null}"),
        ])
        .await;
        let mut rest = hub.rest();
        let line =
            ["d", "setPoint", "{\"c\": 21}", "--timeout", "10", "--connect-timeout", "60", "--module", "m"];
        let result = invoke(&mut rest, &parsed(&line)).await.unwrap();
        assert_eq!(result, serde_json::from_str::<Value>(answer).unwrap());
        let asked = hub.asked().await;
        assert_eq!(asked.line, "POST /twins/d/modules/m/methods?api-version=2021-04-12");
        let body = json!({"methodName": "setPoint", "payload": {"c": 21}, "responseTimeoutInSeconds": 10,
            "connectTimeoutInSeconds": 60});
        assert_eq!(asked.json(), body);
        invoke(&mut rest, &parsed(&["d", "reboot"])).await.unwrap();
        let asked = hub.asked().await;
        assert_eq!(asked.line, "POST /twins/d/methods?api-version=2021-04-12");
        assert_eq!(asked.json()["payload"], Value::Null);
    }

    /// A device that isn't there has done nothing; one that didn't answer may have.
    #[tokio::test]
    async fn silent_devices() {
        let hub = FakeHub::start(vec![
            fake_response(404, r#"{"Message":"ErrorCode:DeviceNotOnline;device d is not online"}"#),
            fake_response(504, r#"{"Message":"ErrorCode:GatewayTimeout;no answer in 30 s"}"#),
        ])
        .await;
        let mut rest = hub.rest();
        let away = invoke(&mut rest, &parsed(&["d", "m"])).await.unwrap_err();
        assert_eq!(away.exit_code(), 1);
        assert!(away.to_string().contains("--connect-timeout"), "{away}");
        let silent = invoke(&mut rest, &parsed(&["d", "m"])).await.unwrap_err();
        assert_eq!(silent.exit_code(), 3);
        let error = invoke(&mut rest, &parsed(&["d", "m", "{a}"])).await.unwrap_err();
        assert!(error.to_string().starts_with("payload is not JSON"), "{error}");
    }

    /// Properties travel as headers, the body as it is; the hub says which id the message has.
    #[tokio::test]
    async fn messages() {
        let made = fake_response(201, "").with("iothub-messageid", "made-by-hub");
        let mut hub = FakeHub::start(vec![made, fake_response(201, "")]).await;
        let mut rest = hub.rest();
        let line = send(&mut rest, &parsed(&["d", "hello"]), Format::Text).await.unwrap();
        assert_eq!(line, "message made-by-hub waits for d");
        let asked = hub.asked().await;
        assert_eq!(asked.line, "POST /devices/d/messages/devicebound?api-version=2021-04-12");
        assert_eq!(asked.body, b"hello");
        assert!(
            asked.headers.keys().all(|name| !name.as_str().starts_with("iothub-")),
            "{:?}",
            asked.headers
        );

        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), b"\x00\xff").unwrap();
        let path = file.path().to_str().unwrap();
        let args = parsed(&[
            "d",
            "--file",
            path,
            "--module",
            "m",
            "--message-id",
            "7",
            "--ack",
            "full",
            "--property",
            "a=b=c",
            "--property",
            "Town=Zürich",
            "--content-type",
            "text/x",
        ]);
        assert_eq!(send(&mut rest, &args, Format::Text).await.unwrap(), "message 7 waits for d");
        let asked = hub.asked().await;
        assert_eq!(asked.line, "POST /devices/d/modules/m/messages/devicebound?api-version=2021-04-12");
        assert_eq!(asked.body, b"\x00\xff");
        for (name, value) in [
            ("iothub-messageid", "7"),
            ("iothub-ack", "full"),
            ("iothub-contenttype", "text/x"),
            (HEADER_CASE, "iothub-app-a,iothub-app-Town"),
            ("iothub-app-a", "b=c"),
            ("iothub-app-town", "Zürich"),
        ] {
            assert_eq!(asked.header(name), value, "{name}");
        }
    }

    /// Seconds from now become a moment; what is too long for a message is refused here.
    #[tokio::test]
    async fn limits() {
        let mut hub = FakeHub::start(vec![fake_response(201, "")]).await;
        let expiring = message(&parsed(&["d", "x", "--expires", "60"]), 951_827_445_250).unwrap();
        hub.rest().client().send_message("d", &expiring).await.unwrap();
        assert_eq!(hub.asked().await.header("iothub-expiry"), "2000-02-29T12:31:45.2500000Z");
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), vec![0; C2D_MESSAGE_BYTES_MAX + 1]).unwrap();
        let args = parsed(&["d", "--file", file.path().to_str().unwrap()]);
        assert!(message(&args, 0).unwrap_err().to_string().contains("65536 bytes"));
    }
}
