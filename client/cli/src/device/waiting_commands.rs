//! Lists the cloud-to-device messages that wait for a device, and withdraws a single message.

use clap::Args;
use fleetline_saved::escape;
use http::Method;
use serde_json::{Value, json};

use super::args::{device_id, module_id};
use crate::CliError;
use crate::output::Format;
use crate::rest::{Call, Rest};
use crate::table::{cell, items, table};

/// The characters of a body that the table shows.
const BODY_CHARS_MAX: usize = 60;

/// The queue of a device or a module.
#[derive(Args, Debug)]
pub(super) struct QueueArgs {
    /// The device.
    #[arg(value_parser = device_id)]
    id: String,
    /// Use the queue of this module.
    #[arg(long, value_parser = module_id, value_name = "M")]
    module: Option<String>,
}

/// The message to withdraw.
#[derive(Args, Debug)]
pub(super) struct WithdrawArgs {
    #[command(flatten)]
    queue: QueueArgs,
    /// The message ID.
    #[arg(required_unless_present = "sequence", conflicts_with = "sequence")]
    message_id: Option<String>,
    /// The message's sequence number, if its ID is missing or not unique.
    #[arg(long, value_name = "N")]
    sequence: Option<String>,
}

impl QueueArgs {
    fn call(&self, method: Method, sequence: Option<&str>) -> Call {
        let mut path = vec!["hub", "devices", self.id.as_str()];
        path.extend(self.module.iter().flat_map(|module| ["modules", module.as_str()]));
        path.push("commands");
        path.extend(sequence);
        Call::new(method, &path)
    }

    async fn read(&self, rest: &mut Rest) -> Result<Value, CliError> {
        rest.call(self.call(Method::GET, None)).await?.json()
    }

    fn name(&self) -> String {
        self.module.as_ref().map_or_else(|| self.id.clone(), |module| format!("{}/{module}", self.id))
    }
}

/// Returns the text to print.
pub(super) async fn list(rest: &mut Rest, args: &QueueArgs, format: Format) -> Result<String, CliError> {
    let waiting = args.read(rest).await?;
    let row = |message: &Value| {
        let [sequence, id, sent, expires] =
            ["sequenceNumber", "messageId", "enqueuedTimeUtc", "expiryTimeUtc"]
                .map(|field| cell(&message[field]));
        let body =
            if message["bodyEncoding"] == "base64" { "(binary)".to_owned() } else { cell(&message["body"]) };
        let ellipsis = if body.chars().count() > BODY_CHARS_MAX { "…" } else { "" };
        [sequence, id, sent, expires, format!("{body:.BODY_CHARS_MAX$}{ellipsis}")]
    };
    let text = if items(&waiting).next().is_none() {
        format!("no message waits for {}", args.name())
    } else {
        table(["SEQUENCE", "MESSAGE ID", "SENT", "EXPIRES", "BODY"], items(&waiting).map(row))
    };
    Ok(format.text_or_json(&text, &waiting))
}

/// Returns the text to print.
pub(super) async fn withdraw(
    rest: &mut Rest,
    args: &WithdrawArgs,
    format: Format,
) -> Result<String, CliError> {
    let (queue, name) = (&args.queue, args.queue.name());
    let (field, wanted) = match &args.sequence {
        Some(sequence) => ("sequenceNumber", sequence.as_str()),
        None => ("messageId", args.message_id.as_deref().unwrap_or_default()),
    };
    let sequence = if args.sequence.as_ref().is_some_and(|text| text.parse::<u64>().is_ok()) {
        wanted.to_owned()
    } else {
        let waiting = queue.read(rest).await?;
        let found = items(&waiting).filter(|message| message[field] == wanted);
        let sequences: Vec<String> = found.map(|message| cell(&message["sequenceNumber"])).collect();
        let wanted = escape::line(wanted);
        match &sequences[..] {
            [only] => only.clone(),
            [] => {
                return Err(CliError::Failed(format!(
                    "no message {wanted} waits for {name}\nhint: `fleetline device history {} --events` shows how messages have ended",
                    queue.id
                )));
            }
            several => {
                return Err(CliError::Failed(format!(
                    "{} messages with the ID {wanted} wait for {name}\nhint: choose with --sequence, from {}",
                    several.len(),
                    several.join(", ")
                )));
            }
        }
    };
    rest.call(queue.call(Method::DELETE, Some(&sequence))).await?;
    let text = format!("message {} for {name} is withdrawn", escape::line(wanted));
    Ok(format.text_or_json(&text, &json!({ "deviceId": queue.id, "sequenceNumber": sequence })))
}

#[cfg(test)]
mod tests {
    use super::super::parsed;
    use super::*;
    use crate::fake_hub::{FakeHub, fake_response};

    const WAITING: &str = r#"[{"sequenceNumber":"7","messageId":"twice"},{"sequenceNumber":"8","messageId":"once"},
        {"sequenceNumber":"9","messageId":"twice"}]"#;

    #[tokio::test]
    async fn only_an_id_that_names_one_message_is_withdrawn() {
        let listed = || fake_response(200, WAITING);
        let mut hub = FakeHub::start(vec![listed(), fake_response(204, ""), listed(), listed()]).await;
        let mut rest = hub.rest();
        withdraw(&mut rest, &parsed(&["d", "once", "--module", "m"]), Format::Text).await.unwrap();
        assert!(hub.asked().await.line.starts_with("GET /hub/devices/d/modules/m/commands?"));
        assert!(hub.asked().await.line.starts_with("DELETE /hub/devices/d/modules/m/commands/8?"));
        for (id, expected) in [("twice", "--sequence, from 7, 9"), ("never", "no message never waits for d")]
        {
            let error = withdraw(&mut rest, &parsed(&["d", id]), Format::Text).await.unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
