//! Continues the listings of S3 stores that answer in the older format: with `IsTruncated`, but without a continuation token.
//!
//! `object_store` takes such a page for the last one. This layer adds a token of its own to the page. When the library sends that
//! token back, the request becomes a ListObjects request of version 1 with a marker, and is signed again.
//!
//! Invariant: a listing is complete, or it fails.

use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use data_encoding::HEXLOWER;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use object_store::ClientOptions;
use object_store::aws::{AwsAuthorizer, AwsCredentialProvider};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use quick_xml::events::Event;
use reqwest::Url;
use serde::Deserialize;

/// Begins a token of this layer. The marker follows in hex.
const TOKEN_PREFIX: &str = "fleetline-marker-";

type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// Wraps a connector, and the clients that it creates.
#[derive(Clone, Debug)]
pub(super) struct Paging<T> {
    pub(super) inner: T,
    pub(super) credentials: AwsCredentialProvider,
    pub(super) region: Arc<str>,
    /// The root element of the previous listing. A store doesn't change it, so another name means that one of the two documents
    /// is no listing. `prune` reads all listings before it deletes anything, so it meets that change in time.
    pub(super) last_root: Arc<Mutex<Option<String>>>,
}

impl<T: HttpConnector> HttpConnector for Paging<T> {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let inner = self.inner.connect(options)?;
        Ok(HttpClient::new(Paging {
            inner,
            credentials: self.credentials.clone(),
            region: self.region.clone(),
            last_root: self.last_root.clone(),
        }))
    }
}

#[async_trait]
impl HttpService for Paging<HttpClient> {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let query = request.uri().query().unwrap_or_default();
        if !query.split('&').any(|pair| pair == "list-type=2") {
            return self.inner.execute(request).await;
        }
        let marker = use_marker(&mut request).map_err(permanent)?;
        if marker.is_some() && request.headers().contains_key(AUTHORIZATION) {
            let credential = self.credentials.get_credential().await;
            let credential = credential.map_err(|error| HttpError::new(HttpErrorKind::Request, error))?;
            AwsAuthorizer::new(&credential, "s3", &self.region)
                .try_authorize(&mut request, None)
                .map_err(|error| permanent(error.into()))?;
        }
        let response = self.inner.execute(request).await?;
        if !response.status().is_success() {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let page = body.bytes().await?;
        let is_sent_as_html =
            head.headers.get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"text/html"));
        let is_listing = listing_root(&page, is_sent_as_html).is_some_and(|root| {
            let mut last_root = self.last_root.lock().unwrap_or_else(PoisonError::into_inner);
            last_root.replace(root.clone()).is_none_or(|last| last == root)
        });
        if !is_listing {
            return Err(permanent("the store's response is not a listing".into()));
        }
        let page = with_token(&page, marker.as_deref()).map_err(permanent)?;
        Ok(HttpResponse::from_parts(head, HttpResponseBody::from(page)))
    }
}

fn permanent(error: AnyError) -> HttpError {
    HttpError::new_boxed(HttpErrorKind::Decode, error)
}

/// Rewrites a request that has a token of this layer, and returns its marker.
fn use_marker(request: &mut HttpRequest) -> Result<Option<String>, AnyError> {
    let mut url = Url::parse(&request.uri().to_string())?;
    let mut pairs: Vec<(String, String)> = url.query_pairs().into_owned().collect();
    let token = pairs.iter().find(|(name, _)| name == "continuation-token");
    let Some(hex) = token.and_then(|(_, token)| token.strip_prefix(TOKEN_PREFIX)) else { return Ok(None) };
    let marker = String::from_utf8(HEXLOWER.decode(hex.as_bytes())?)?;
    pairs.retain(|(name, _)| !matches!(name.as_str(), "continuation-token" | "list-type" | "start-after"));
    url.query_pairs_mut().clear().extend_pairs(pairs).append_pair("marker", &marker);
    *request.uri_mut() = url.as_str().parse()?;
    Ok(Some(marker))
}

/// The fields of a page that say how the listing continues.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Page {
    is_truncated: String,
    next_continuation_token: String,
    next_marker: String,
    contents: Vec<Entry>,
    common_prefixes: Vec<Entry>,
}

/// An object or a common prefix.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Entry {
    key: String,
    prefix: String,
}

/// The root element of a document that can be a listing. All usual names count as `list`. `object_store` takes any other document,
/// such as an error or a proxy's maintenance page with status 200, for an empty last page.
fn listing_root(page: &[u8], is_sent_as_html: bool) -> Option<String> {
    let mut reader = quick_xml::Reader::from_reader(page);
    loop {
        match reader.read_event() {
            Ok(Event::Start(root) | Event::Empty(root)) => {
                let name = root.local_name().as_ref().to_ascii_lowercase();
                let is_other = ["html", "error", "fault", "exception"].iter().any(|word| name.contains(word));
                if name.starts_with("list") {
                    return Some("list".to_owned());
                }
                return (!is_other && !is_sent_as_html).then_some(name);
            }
            Ok(Event::Eof) | Err(_) => return None,
            Ok(_) => {}
        }
    }
}

/// Adds a token to a truncated page that has none. `requested` is the marker with which the page was requested.
fn with_token(page: &[u8], requested: Option<&str>) -> Result<String, AnyError> {
    let text = std::str::from_utf8(page)?;
    let page: Page = quick_xml::de::from_str(text)?;
    if !page.is_truncated.trim().eq_ignore_ascii_case("true") || !page.next_continuation_token.is_empty() {
        return Ok(text.to_owned());
    }
    let keys = page.contents.into_iter().map(|entry| entry.key);
    let last = keys.chain(page.common_prefixes.into_iter().map(|entry| entry.prefix)).max();
    let marker = if page.next_marker.is_empty() { last } else { Some(page.next_marker) };
    let marker = marker
        .filter(|marker| Some(marker.as_str()) != requested)
        .ok_or("the store truncates its listing, and doesn't supply the next page")?;
    let mut text = text.to_owned();
    for empty in ["/>", " />", "></NextContinuationToken>"] {
        text = text.replace(&format!("<NextContinuationToken{empty}"), "");
    }
    let (fields, end) = text.rsplit_once("</").ok_or("the listing has no end")?;
    let hex = HEXLOWER.encode(marker.as_bytes());
    Ok(format!("{fields}<NextContinuationToken>{TOKEN_PREFIX}{hex}</NextContinuationToken></{end}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_and_web_pages_are_no_listings() {
        for (page, is_sent_as_html, expected) in [
            ("<ListBucketResult/>", false, true),
            ("<ListBucketResult/>", true, true),
            ("<Result><IsTruncated>false</IsTruncated></Result>", false, true),
            ("<ErrorResponse/>", false, false),
            ("<!DOCTYPE html><HTML/>", false, false),
            ("<h1>Back soon</h1>", true, false),
            ("Back soon", false, false),
        ] {
            assert_eq!(listing_root(page.as_bytes(), is_sent_as_html).is_some(), expected, "{page}");
        }
    }
}
