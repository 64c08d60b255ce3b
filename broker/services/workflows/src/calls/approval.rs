//! Approval by mail: the mail with a link for each option, and the page that a link opens.
//!
//! A link is the step's signed callback URL with the option added. Mail scanners follow links, so opening a link only shows
//! a button, and the button's POST request makes the choice. The option precedes the signature, so a link that has been
//! cut off is invalid instead of being an ordinary callback.

use std::borrow::Cow;

use bytes::Bytes;
use fleetline_expression::Value;
use fleetline_types::query_string;
use http::{HeaderValue, Method, Response, StatusCode};
use url::form_urlencoded;

use super::html::escape;
use super::mail::Body;
use super::outcome::{Failure, done_with};

const OPTION: &str = "approval";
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

/// The body of the mail for the action's `Message`.
pub(super) fn mail_body(message: &Value, callback_url: &str) -> Result<Body, Failure> {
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
    let mut html = format!(
        "{}<div>{}</div>{}",
        element("h2", "HeaderText"),
        message["Body"].to_text(),
        element("p", "SelectionText")
    );
    let (base, signature) = callback_url.split_once('?').unwrap_or((callback_url, ""));
    let subject = format!("{:.100}", message["Subject"].to_text());
    for option in options {
        let choice = form_urlencoded::Serializer::new(String::new())
            .append_pair(OPTION, option)
            .append_pair(SUBJECT, &subject)
            .finish();
        let link = escape(&format!("{base}?{choice}&{signature}"));
        html.extend(["<p><a href=\"", &link, "\">", &escape(option), "</a></p>"]);
    }
    Ok(Body::Html(html))
}

/// The meaning of a request to a callback URL.
pub(crate) enum Visit {
    /// The URL is not an approval link.
    Other,
    /// The link was opened. This is the response, and nothing is stored.
    Page(Response<Bytes>),
    /// The button was pressed. These are the step's outputs.
    Chosen(Value),
}

/// Classifies a request whose signature is valid.
pub(crate) fn visit(method: &Method, query: &str) -> Visit {
    let Some(option) = parameter(query, OPTION) else { return Visit::Other };
    if method == Method::POST {
        return Visit::Chosen(done_with(Value::object([("SelectedOption", Value::from(&*option))])));
    }
    let subject = escape(&parameter(query, SUBJECT).unwrap_or_default());
    let form = format!("<p>{subject}</p><form method=\"post\"><button>{}</button></form>", escape(&option));
    Visit::Page(page(StatusCode::OK, "Confirm your response", &form))
}

/// The page after the button. Only the first response to an approval is accepted.
pub(crate) fn result_page(was_accepted: bool) -> Response<Bytes> {
    if was_accepted {
        page(StatusCode::OK, "Thank you", "<p>Your response has been recorded.</p>")
    } else {
        let text = "<p>It has already been answered, has expired, or was cancelled. This response was not recorded.</p>";
        page(StatusCode::CONFLICT, "This request is closed", text)
    }
}

fn parameter<'a>(query: &'a str, wanted: &str) -> Option<Cow<'a, str>> {
    query_string::pairs(query).find(|(name, _)| name == wanted).map(|(_, value)| value)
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
