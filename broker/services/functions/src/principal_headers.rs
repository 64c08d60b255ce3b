//! The headers in which Azure App Service tells an app who its user is.
//!
//! Invariant: an app gets such a header only from [`add`]. Every path on which a caller's headers reach a function removes the
//! [reserved](is_reserved) names first, and no binding expression takes their values from another source.
//!
//! Not here: finding out who the user is (`http/sign_in.rs`).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use fleetline_access::oidc::flow::apps::AppUser;
use fleetline_settings::definitions::app_sign_in::AppSignIn;
use fleetline_types::percent;
use http::{HeaderMap, HeaderName, HeaderValue, header};
use serde_json::{Value as Json, json};

const RESERVED_PREFIXES: [&str; 2] = ["x-ms-client-principal", "x-ms-token-"];
/// The user's claims, as JSON in Base64.
const PRINCIPAL: &str = "x-ms-client-principal";
/// When the user's session expires, in seconds since 1970. App Service has no such header.
pub(crate) const EXPIRES: &str = "x-ms-client-principal-expires";
/// The stamp of the user's session, which SignalR tokens get. App Service has no such header either.
pub(crate) const SESSION: &str = "x-ms-client-principal-session";

/// The claim that has [`AppUser::name`].
const NAME_CLAIM: &str = "http://schemas.xmlsoap.org/ws/2005/05/identity/claims/name";
/// The names that .NET gives to some claims. Apps that were written for App Service look for them.
const LONG_NAMES: [(&str, &str); 6] = [
    ("sub", "http://schemas.xmlsoap.org/ws/2005/05/identity/claims/nameidentifier"),
    ("email", "http://schemas.xmlsoap.org/ws/2005/05/identity/claims/emailaddress"),
    ("given_name", "http://schemas.xmlsoap.org/ws/2005/05/identity/claims/givenname"),
    ("family_name", "http://schemas.xmlsoap.org/ws/2005/05/identity/claims/surname"),
    ("oid", "http://schemas.microsoft.com/identity/claims/objectidentifier"),
    ("tid", "http://schemas.microsoft.com/identity/claims/tenantid"),
];

/// Whether only the hub may set a header. All punctuation counts as a dash, because WSGI and PHP give such spellings one name.
pub(crate) fn is_reserved(name: &str) -> bool {
    let plain = |byte: u8| if byte.is_ascii_alphanumeric() { byte.to_ascii_lowercase() } else { b'-' };
    RESERVED_PREFIXES.iter().any(|prefix| name.bytes().map(plain).take(prefix.len()).eq(prefix.bytes()))
}

/// Removes the reserved headers that a caller has sent.
pub(crate) fn remove(headers: &mut HeaderMap) {
    let forged: Vec<HeaderName> = headers.keys().filter(|name| is_reserved(name.as_str())).cloned().collect();
    for name in forged {
        headers.remove(name);
    }
}

/// Whether [`add`] has given a request its user.
pub(crate) fn has_user(headers: &HeaderMap) -> bool {
    headers.contains_key(PRINCIPAL)
}

/// Gives a request its user.
pub(crate) fn add(headers: &mut HeaderMap, user: &AppUser, session_stamp: &str, rule: &AppSignIn) {
    let principal = json!({ "auth_typ": rule.provider, "claims": claims(user), "name_typ": NAME_CLAIM, "role_typ": rule.claim });
    // The proxy for HTTP streams removes the headers that this header names.
    headers.remove(header::CONNECTION);
    for (name, value) in [
        (PRINCIPAL, BASE64.encode(principal.to_string())),
        ("x-ms-client-principal-id", escaped(&user.id, b'%')),
        ("x-ms-client-principal-name", escaped(&user.name, b'%')),
        ("x-ms-client-principal-idp", rule.provider.clone()),
        (EXPIRES, user.expires.to_string()),
        (SESSION, session_stamp.to_owned()),
    ] {
        if let Ok(value) = HeaderValue::try_from(value) {
            headers.insert(name, value);
        }
    }
}

/// A user's claims in App Service's form.
pub(crate) fn claims(user: &AppUser) -> Vec<Json> {
    let mut all = vec![json!({ "typ": NAME_CLAIM, "val": user.name })];
    for (name, values) in &user.claims {
        let long_name = LONG_NAMES.iter().find(|(short, _)| name == short).map(|(_, long)| *long);
        for name in std::iter::once(name.as_str()).chain(long_name) {
            all.extend(values.iter().map(|value| json!({ "typ": name, "val": value })));
        }
    }
    all
}

/// A text for a header: `also` and all but visible ASCII characters are percent-encoded.
pub(crate) fn escaped(text: &str, also: u8) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_graphic() && byte != also {
            out.push(char::from(byte));
        } else {
            percent::push(&mut out, byte);
        }
    }
    out
}
