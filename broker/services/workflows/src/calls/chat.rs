//! Translates the actions of the Teams and Slack connectors into requests to incoming webhooks.

use fleetline_expression::Value;
use fleetline_workflow::connectors::{Chat, ChatFormat};
use serde_json::json;

use super::content::{first_of, path_argument};
use super::html;
use super::outcome::Failure;

/// The inputs of an `Http` action that posts the message.
pub(super) fn http_inputs(chat: &Chat, inputs: &Value) -> Result<Value, Failure> {
    let path = inputs["path"].to_text();
    let is_slack_action = path.to_ascii_lowercase().contains("chat.postmessage");
    let (channel, text) =
        if is_slack_action { slack_message(inputs) } else { teams_message(&path, &inputs["body"]) };
    if text.is_empty() {
        return Err(Failure::invalid("the chat message has no text"));
    }
    let body = match (chat.format, is_slack_action) {
        (ChatFormat::Slack | ChatFormat::Auto, true) => json!({ "text": text }),
        (ChatFormat::Slack, false) => json!({ "text": html::escape_markup(&text) }),
        _ => adaptive_card(&text),
    };
    Ok(Value::object([
        ("method", Value::from("POST")),
        ("uri", webhook(chat, &channel)?.into()),
        ("body", body.into()),
    ]))
}

/// The channel and the text.
fn slack_message(inputs: &Value) -> (String, String) {
    let field =
        |name: &str| inputs["queries"].get(name).unwrap_or(&inputs["body"][name]).to_text().into_owned();
    (field("channel"), field("text"))
}

/// The channel or user, and the text.
fn teams_message(path: &str, body: &Value) -> (String, String) {
    let in_path = path.split('/').skip_while(|segment| !segment.eq_ignore_ascii_case("channels")).nth(1);
    let recipient = &body["recipient"];
    let in_body = recipient.as_str().or(first_of(recipient, &["channelId", "to"]).as_str());
    let channel = in_path.map_or_else(|| in_body.unwrap_or_default().to_owned(), path_argument);
    let message = body.get("rootMessage").unwrap_or(body);
    let content = message.get("messageBody").unwrap_or(&message["body"]["content"]).to_text();
    let is_plain = message["body"]["contentType"].to_text().eq_ignore_ascii_case("text");
    let text = if is_plain { content.into_owned() } else { html::to_text(&content) };
    let title = first_of(message, &["subject", "messageTitle"]).to_text();
    (channel, format!("{title}\n{text}").trim().to_owned())
}

fn webhook<'a>(chat: &'a Chat, channel: &str) -> Result<&'a str, Failure> {
    let wanted = channel.trim_start_matches('#');
    match chat.channels.iter().find(|(name, _)| name.trim_start_matches('#').eq_ignore_ascii_case(wanted)) {
        Some((_, url)) => Ok(url),
        None if !chat.url.is_empty() => Ok(&chat.url),
        None => Err(Failure::permanent(
            "InvalidConnection",
            format!("the connection has no webhook for the channel \"{channel:.100}\""),
        )),
    }
}

fn adaptive_card(text: &str) -> serde_json::Value {
    // A text block shows only an empty line as a line break.
    let block = json!({ "type": "TextBlock", "text": text.replace('\n', "\n\n"), "wrap": true });
    json!({
        "type": "message",
        "attachments": [{
            "contentType": "application/vnd.microsoft.card.adaptive",
            "content": { "type": "AdaptiveCard", "version": "1.2", "body": [block] },
        }],
    })
}
