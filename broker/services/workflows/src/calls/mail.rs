//! Builds a mail from the inputs of the Office 365, Outlook, SendGrid and SMTP connectors.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use fleetline_expression::Value;
use lettre::message::header::{self, ContentType, Header, HeaderName, HeaderValue};
use lettre::message::{Attachment, Mailbox, Mailboxes, MessageBuilder, MultiPart, SinglePart};
use lettre::{Address, Message};

use super::content::{first_of, to_bool};
use super::html;
use super::outcome::Failure;

/// The most addresses in one field.
const ADDRESSES_MAX: usize = 500;
const RECIPIENT_FIELDS: [&str; 3] = ["To", "Cc", "Bcc"];

/// The text of a mail.
pub(super) enum Body {
    Plain(String),
    Html(String),
}

impl Body {
    /// The body of a mail action. The newer operations have no field `IsHtml`, and always send HTML.
    pub(super) fn of_action(fields: &Value, path: &str) -> Body {
        let text = first_of(fields, &["Body", "text"]).to_text().into_owned();
        let path = path.trim_matches('/').to_ascii_lowercase();
        let is_newer = path.starts_with("v2/") || path.starts_with("v4/") || path.ends_with("v3");
        if to_bool(&fields["IsHtml"]).unwrap_or(is_newer) { Body::Html(text) } else { Body::Plain(text) }
    }
}

/// Builds the mail for one recipient.
pub(super) type Personalize = Box<dyn Fn(&Address) -> Result<Message, Failure> + Send + Sync>;

/// The mail of a step.
pub(super) struct Letter {
    pub(super) message: Message,
    /// The recipients that were left out, because they are no mail addresses.
    pub(super) malformed: Vec<String>,
    /// With this, each recipient gets a separate mail, and only the envelope of `message` is used.
    pub(super) personalize: Option<Personalize>,
}

impl Letter {
    /// The same mail for all recipients.
    pub(super) fn new(
        fields: &Value,
        body: Body,
        default_sender: &str,
        tracking_id: &str,
    ) -> Result<Letter, Failure> {
        let message = build(fields, body, default_sender, tracking_id)?;
        let mut malformed = Vec::new();
        for field in RECIPIENT_FIELDS {
            malformed.extend(addresses(&fields[field], field)?.malformed);
        }
        Ok(Letter { message, malformed, personalize: None })
    }
}

/// Builds a mail. Its `Message-ID` is derived from `tracking_id`, so a repeated mail has the same ID.
pub(super) fn build(
    fields: &Value,
    body: Body,
    default_sender: &str,
    tracking_id: &str,
) -> Result<Message, Failure> {
    let builder = headers(fields, default_sender, tracking_id)?;
    let attachments = attachments(fields)?;
    let alternatives = |markup: String| MultiPart::alternative_plain_html(html::to_text(&markup), markup);
    let message = match body {
        Body::Plain(text) if attachments.is_empty() => builder.singlepart(SinglePart::plain(text)),
        Body::Html(markup) if attachments.is_empty() => builder.multipart(alternatives(markup)),
        body => {
            let mixed = match body {
                Body::Plain(text) => MultiPart::mixed().singlepart(SinglePart::plain(text)),
                Body::Html(markup) => MultiPart::mixed().multipart(alternatives(markup)),
            };
            builder.multipart(attachments.into_iter().fold(mixed, MultiPart::singlepart))
        }
    };
    message.map_err(|error| match error {
        lettre::error::Error::MissingTo => RECIPIENT_FIELDS
            .into_iter()
            .find_map(|field| mailboxes(&fields[field], field).err())
            .unwrap_or_else(|| Failure::invalid("the mail has no recipient")),
        other => Failure::invalid(other),
    })
}

fn headers(fields: &Value, default_sender: &str, tracking_id: &str) -> Result<MessageBuilder, Failure> {
    let sender = match mailboxes(first_of(fields, &["From", "MailboxAddress"]), "From")?.into_iter().next() {
        Some(sender) => sender,
        None => default_sender.parse::<Mailbox>().map_err(Failure::invalid)?,
    };
    let mut id = String::new();
    fleetline_types::percent::encode_into(&mut id, tracking_id);
    let mut builder = Message::builder()
        .message_id(Some(format!("<{id}@{}>", sender.email.domain())))
        .from(sender)
        .subject(one_line(&fields["Subject"]));
    builder = with_addresses::<header::To>(builder, addresses(&fields["To"], "To")?.valid);
    builder = with_addresses::<header::Cc>(builder, addresses(&fields["Cc"], "Cc")?.valid);
    builder = with_addresses::<header::Bcc>(builder, addresses(&fields["Bcc"], "Bcc")?.valid);
    builder = with_addresses::<header::ReplyTo>(builder, mailboxes(&fields["ReplyTo"], "ReplyTo")?);
    let importance = fields["Importance"].to_text().to_ascii_lowercase();
    if matches!(importance.as_str(), "high" | "low") {
        builder =
            builder.raw_header(HeaderValue::new(HeaderName::new_from_ascii_str("Importance"), importance));
    }
    Ok(builder)
}

fn with_addresses<H: Header + From<Mailboxes>>(builder: MessageBuilder, all: Vec<Mailbox>) -> MessageBuilder {
    if all.is_empty() { builder } else { builder.header(H::from(all.into_iter().collect())) }
}

fn one_line(value: &Value) -> String {
    value.to_text().replace(char::is_control, " ")
}

/// The entries of a field.
#[derive(Default)]
struct Addresses {
    valid: Vec<Mailbox>,
    malformed: Vec<String>,
}

/// Reads an array of addresses, or addresses that semicolons or commas separate.
fn addresses(value: &Value, field: &str) -> Result<Addresses, Failure> {
    let mut all = Addresses::default();
    for list in value.as_array().unwrap_or(std::slice::from_ref(value)) {
        for entry in entries(&one_line(list), ';') {
            // A quoted name can contain a comma, so an entry is split only if it is malformed.
            if let Ok(parsed) = entry.parse::<Mailboxes>() {
                all.valid.extend(parsed);
                continue;
            }
            for part in entries(entry, ',') {
                match part.parse::<Mailbox>() {
                    Ok(mailbox) => all.valid.push(mailbox),
                    Err(_) => all.malformed.push(format!("{part:.100}")),
                }
            }
        }
    }
    if all.valid.len() + all.malformed.len() > ADDRESSES_MAX {
        return Err(Failure::invalid(format!("{field} has more than {ADDRESSES_MAX} addresses")));
    }
    Ok(all)
}

fn entries(list: &str, separator: char) -> impl Iterator<Item = &str> {
    list.split(separator).map(|entry| entry.trim_matches([' ', ','])).filter(|entry| !entry.is_empty())
}

/// Like [`addresses`], for a field in which every entry must be valid.
fn mailboxes(value: &Value, field: &str) -> Result<Vec<Mailbox>, Failure> {
    let all = addresses(value, field)?;
    match all.malformed.first() {
        Some(entry) => Err(Failure::invalid(format!("{field}: \"{entry}\" is not a mail address"))),
        None => Ok(all.valid),
    }
}

fn attachments(fields: &Value) -> Result<Vec<SinglePart>, Failure> {
    match first_of(fields, &["Attachments", "attachment"]) {
        list @ (Value::Null | Value::Array(_)) => list.items().iter().map(attachment).collect(),
        other => Err(Failure::invalid(format!("Attachments must be an array, but is {}", other.type_name()))),
    }
}

fn attachment(fields: &Value) -> Result<SinglePart, Failure> {
    let name = one_line(first_of(fields, &["Name", "FileName"]));
    let invalid = |reason: &str| Failure::invalid(format!("the attachment \"{name:.100}\" {reason}"));
    let content = first_of(fields, &["ContentBytes", "ContentData", "content"]);
    let (own_type, bytes) = match content.as_binary() {
        Some(binary) => binary,
        None => {
            let bytes = content.as_str().and_then(|text| BASE64.decode(text.trim()).ok());
            ("application/octet-stream", bytes.ok_or_else(|| invalid("has no content in Base64"))?)
        }
    };
    let content_type = fields["ContentType"].as_str().filter(|text| !text.is_empty()).unwrap_or(own_type);
    let content_type =
        ContentType::parse(content_type).map_err(|_| invalid("has an invalid content type"))?;
    Ok(Attachment::new(name).body(bytes, content_type))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_domain_may_have_an_underscore() {
        let found = mailboxes(&Value::from("ops@mail_relay.plant"), "To").ok().unwrap();
        assert_eq!(found[0].email.domain(), "mail_relay.plant");
    }
}
