//! Signed URLs. A signature is an HMAC-SHA256, with one of the app's two keys, of a [`Grant`]'s path and its expiry.
//!
//! Invariant: the signed text never changes, because callers keep these URLs for years.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use fleetline_access::LoginError;
use fleetline_access::route::Query;
use fleetline_types::percent;
use fleetline_types::utc::format_time;
use fleetline_values::parse_time;
use ring::hmac;

use super::manifest::{KeyType, Keys};

/// The access that a signed URL grants.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Grant<'a> {
    /// Starting runs with this trigger.
    Trigger(&'a str),
    /// Completing a step that waits for a callback.
    Callback { run: &'a str, step: &'a str },
    /// Completing such a step with one option, in the name of one recipient of its mail.
    Approval { run: &'a str, step: &'a str, option: &'a str, approver: &'a str },
    /// Reading this run's asynchronous response.
    Response(&'a str),
    /// Reading the inputs or the outputs of a step.
    Content { run: &'a str, content: &'a str },
}

/// Signs and verifies the URLs of one app.
#[derive(Clone)]
pub(crate) struct Urls {
    origin: String,
    app: String,
    /// In the order of [`KeyType`].
    keys: [Option<hmac::Key>; 2],
}

impl Urls {
    pub(super) fn new(origin: String, app: &str, keys: &Keys) -> Urls {
        let key =
            |text: &String| (!text.is_empty()).then(|| hmac::Key::new(hmac::HMAC_SHA256, text.as_bytes()));
        Urls { origin, app: app.to_owned(), keys: [&keys.primary, &keys.secondary].map(key) }
    }

    /// The URL of a request trigger.
    pub(crate) fn trigger(&self, workflow: &str, trigger: &str) -> String {
        self.sign(workflow, Grant::Trigger(trigger), KeyType::Primary, None)
    }

    /// The URL that completes a waiting step.
    pub(crate) fn callback(&self, workflow: &str, run: &str, step: &str) -> String {
        self.sign(workflow, Grant::Callback { run, step }, KeyType::Primary, None)
    }

    /// An absolute URL with the query parameters that Azure uses.
    pub(crate) fn sign(
        &self,
        workflow: &str,
        grant: Grant<'_>,
        key: KeyType,
        expires_ms: Option<u64>,
    ) -> String {
        let path = self.path(workflow, grant);
        let expiry = expires_ms.map(format_time).unwrap_or_default();
        let mut url = format!("{}{path}?api-version=2019-05-01", self.origin);
        if expires_ms.is_some() {
            url.push_str("&se=");
            percent::encode_into(&mut url, &expiry);
        }
        if let Grant::Trigger(trigger) = grant {
            url.push_str("&sp=");
            percent::encode_into(&mut url, &format!("/triggers/{trigger}/run"));
        }
        url.push_str("&sv=1.0&sig=");
        if let Some(key) = &self.keys[key as usize] {
            BASE64_URL_SAFE_NO_PAD
                .encode_string(hmac::sign(key, &signed_text(grant, path, &expiry)), &mut url);
        }
        url
    }

    /// Checks that a request's query has a signature for this grant.
    pub(crate) fn verify(
        &self,
        workflow: &str,
        grant: Grant<'_>,
        query: &Query,
        now_ms: u64,
    ) -> Result<(), LoginError> {
        let signature =
            BASE64_URL_SAFE_NO_PAD.decode(query.get("sig").ok_or(LoginError::Missing)?).unwrap_or_default();
        let expiry = query.get("se").unwrap_or_default();
        let text = signed_text(grant, self.path(workflow, grant), expiry);
        if !self.keys.iter().flatten().any(|key| hmac::verify(key, &text, &signature).is_ok()) {
            return Err(LoginError::OtherResource);
        }
        if !expiry.is_empty() && parse_time(expiry).ok().is_none_or(|expires_ms| expires_ms < now_ms) {
            return Err(LoginError::Expired);
        }
        Ok(())
    }

    fn path(&self, workflow: &str, grant: Grant<'_>) -> String {
        let app = self.app.as_str();
        match grant {
            Grant::Trigger(trigger) => path_of(&[app, workflow, "triggers", trigger, "invoke"]),
            Grant::Callback { run, step } | Grant::Approval { run, step, .. } => {
                path_of(&[app, workflow, "runs", run, "callbacks", step])
            }
            Grant::Response(run) => path_of(&[app, workflow, "runs", run, "response"]),
            Grant::Content { run, content } => path_of(&[app, workflow, "runs", run, "contents", content]),
        }
    }
}

/// The path of these segments below `/workflows`.
pub(crate) fn path_of(segments: &[&str]) -> String {
    let mut path = "/workflows".to_owned();
    for segment in segments {
        path.push('/');
        percent::encode_into(&mut path, segment);
    }
    path
}

/// Names ignore case. The path is percent-encoded, so it has no line break. An approval's choice precedes the path, so that
/// no expiry can make the text of another grant equal to it.
fn signed_text(grant: Grant<'_>, mut path: String, expiry: &str) -> Vec<u8> {
    let mut text = String::new();
    if let Grant::Approval { option, approver, .. } = grant {
        for part in ["approval", option, approver] {
            percent::encode_into(&mut text, part);
            text.push('\n');
        }
    }
    path.make_ascii_lowercase();
    text.extend([path.as_str(), "\n", expiry]);
    text.into_bytes()
}
