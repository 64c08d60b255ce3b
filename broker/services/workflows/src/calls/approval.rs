//! Approval by mail: the mail with a link for each option, and the page that a link opens.
//!
//! Each recipient gets a separate mail, whose links are signed for that address and for one option. The links that
//! release 0.3.0 sent are the step's signed callback URL with the option added, and stay valid.
//!
//! Mail scanners follow links, so opening a link only shows a button, and the button's POST request makes the choice. The
//! option precedes the signature, so a link that has been cut off is invalid instead of being an ordinary callback.

use bytes::Bytes;
use fleetline_expression::Value;
use fleetline_types::query_string;
use http::{HeaderValue, Response, StatusCode};
use lettre::Address;
use url::form_urlencoded;

use super::html::escape;
use super::mail::{self, Body, Letter};
use super::outcome::{Failure, done_with};

const OPTION: &str = "approval";
const APPROVER: &str = "approver";
const SUBJECT: &str = "subject";
const OPTIONS_MAX: usize = 32;

const PAGE_HEADERS: [(&str, &str); 5] = [
    ("content-type", "text/html; charset=utf-8"),
    (
        "content-security-policy",
        "default-src 'none'; style-src 'unsafe-inline'; form-action 'self'; frame-ancestors 'none'",
    ),
    ("cache-control", "no-store"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];
const PAGE_STYLE: &str = ":root{color-scheme:light dark}\
    body{font:1.1rem system-ui,sans-serif;max-width:32rem;margin:15vh auto;padding:1rem}\
    button{font:inherit;padding:.6rem 2rem}";

/// Returns the signed URL for an option and an approver.
pub(super) type Sign = Box<dyn Fn(&str, &str) -> String + Send + Sync>;

/// The mail for the action's `Message`.
pub(super) fn letter(
    message: &Value,
    sender: &str,
    tracking_id: &str,
    sign: Sign,
) -> Result<Letter, Failure> {
    // An invalid message fails before any mail is sent.
    mail_body(message, "", &|_| String::new())?;
    let letter = Letter::new(message, Body::Plain(String::new()), sender, tracking_id)?;
    let (message, sender, tracking_id) = (message.clone(), sender.to_owned(), tracking_id.to_owned());
    let personalize = move |approver: &Address| {
        let approver = approver.to_string();
        let body = mail_body(&message, &approver, &|option| sign(option, &approver))?;
        mail::build(&message, body, &sender, &format!("{tracking_id}-{approver}"))
    };
    Ok(Letter { personalize: Some(Box::new(personalize)), ..letter })
}

/// The links precede the action's `Body`, so that an open comment or element in it can't swallow them.
pub(super) fn mail_body(
    message: &Value,
    approver: &str,
    signed_url: &dyn Fn(&str) -> String,
) -> Result<Body, Failure> {
    let options = message["Options"].to_text();
    let mut options: Vec<&str> =
        options.split(',').map(str::trim).filter(|option| !option.is_empty()).collect();
    if options.is_empty() {
        options = vec!["Approve", "Reject"];
    }
    if options.len() > OPTIONS_MAX {
        return Err(Failure::invalid(format!("an approval can have at most {OPTIONS_MAX} options")));
    }
    let element = |tag: &str, field: &str| match &*message[field].to_text() {
        "" => String::new(),
        text => format!("<{tag}>{}</{tag}>", escape(text)),
    };
    let mut html = element("h2", "HeaderText") + &element("p", "SelectionText");
    let subject = format!("{:.100}", message["Subject"].to_text());
    for option in options {
        let choice = form_urlencoded::Serializer::new(String::new())
            .append_pair(OPTION, option)
            .append_pair(APPROVER, approver)
            .append_pair(SUBJECT, &subject)
            .finish();
        let url = signed_url(option);
        let (base, signature) = url.split_once('?').unwrap_or((url.as_str(), ""));
        let link = escape(&format!("{base}?{choice}&{signature}"));
        html.extend(["<p><a href=\"", &link, "\">", &escape(option), "</a></p>"]);
    }
    Ok(Body::Html(format!("{html}<div>{}</div>", message["Body"].to_text())))
}

/// What an approval link says. It can be trusted only after its signature has been verified.
pub(crate) struct Choice {
    pub(crate) option: String,
    /// The recipient of the link. A link that is signed for the whole step has none.
    pub(crate) approver: Option<String>,
    subject: String,
}

impl Choice {
    /// Reads the query of a callback URL. Returns `None` if the URL is not an approval link.
    pub(crate) fn of(query: &str) -> Option<Choice> {
        Some(Choice {
            option: parameter(query, OPTION)?,
            approver: parameter(query, APPROVER),
            subject: parameter(query, SUBJECT).unwrap_or_default(),
        })
    }

    /// The page with the button.
    pub(crate) fn page(&self) -> Response<Bytes> {
        let (subject, option) = (escape(&self.subject), escape(&self.option));
        let form = format!("<p>{subject}</p><form method=\"post\"><button>{option}</button></form>");
        page(StatusCode::OK, "Confirm your response", &form)
    }

    /// The step's outputs after the button was pressed.
    pub(crate) fn outputs(&self) -> Value {
        done_with(Value::object([
            ("SelectedOption", Value::from(&self.option)),
            ("UserEmailAddress", Value::from(self.approver.as_ref())),
        ]))
    }
}

/// The page after the button, or in place of it. Only the first response to an approval is accepted.
pub(crate) fn result_page(was_accepted: bool) -> Response<Bytes> {
    if was_accepted {
        page(StatusCode::OK, "Thank you", "<p>Your response has been recorded.</p>")
    } else {
        let text = "<p>It has already been answered, has expired, or was cancelled. Only the first response counts, \
                    so this one was not recorded.</p>";
        page(StatusCode::CONFLICT, "This request is closed", text)
    }
}

/// The page for a temporary failure. It has no text from the link, whose signature may not have been verified.
pub(crate) fn retry_page(status: StatusCode, was_pressed: bool) -> Response<Bytes> {
    let text = if was_pressed {
        "<p>The hub couldn't confirm your response. Wait a few seconds, and send it again. It counts only once.</p>\
         <p>If the request is then closed, your first attempt may have been recorded after all.</p>\
         <form method=\"post\"><button>Send again</button></form>"
    } else {
        "<p>The hub is unavailable at the moment. Wait a few seconds, and reload this page.</p>"
    };
    page(status, "Please try again", text)
}

fn parameter(query: &str, wanted: &str) -> Option<String> {
    query_string::pairs(query).find(|(name, _)| name == wanted).map(|(_, value)| value.into_owned())
}

fn page(status: StatusCode, title: &str, content: &str) -> Response<Bytes> {
    let mut response = Response::new(Bytes::from(format!(
        "<!doctype html><html lang=\"en\"><meta name=\"viewport\" content=\"width=device-width\">\
         <title>{title}</title><style>{PAGE_STYLE}</style><h1>{title}</h1>{content}</html>"
    )));
    *response.status_mut() = status;
    for (name, value) in PAGE_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}
