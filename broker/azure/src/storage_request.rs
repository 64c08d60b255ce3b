//! Builds and authorizes requests to Azure Storage: Shared Key for blobs and queues, Shared Key Lite for tables, or a
//! shared access signature.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::{Method, Request, StatusCode};

use crate::{Account, Credential, ExternalError, Reply, Transport, escaped, sign};

/// A version of the REST API that all three services have.
const VERSION: &str = "2019-02-02";

/// A request to a service of a storage account.
pub struct StorageRequest<'a> {
    account: Account<'a>,
    method: Method,
    /// Escaped, and without a leading slash.
    path: &'a str,
    query: BTreeMap<&'static str, String>,
    headers: BTreeMap<&'static str, &'a str>,
    body: Bytes,
}

impl<'a> StorageRequest<'a> {
    /// A request for a path, which must be escaped and have no leading slash.
    pub fn new(account: Account<'a>, method: Method, path: &'a str) -> Self {
        let headers = BTreeMap::from([("x-ms-version", VERSION)]);
        StorageRequest { account, method, path, query: BTreeMap::new(), headers, body: Bytes::new() }
    }

    /// Adds a query parameter, unless its value is empty.
    pub fn query(mut self, name: &'static str, value: impl ToString) -> Self {
        self.query.extend(Some((name, value.to_string())).filter(|(_, value)| !value.is_empty()));
        self
    }

    /// Adds a header, whose name must be in lower case.
    pub fn header(mut self, name: &'static str, value: &'a str) -> Self {
        self.headers.insert(name, value);
        self
    }

    /// Sets the body.
    pub fn body(mut self, content_type: &'a str, body: impl Into<Bytes>) -> Self {
        self.body = body.into();
        self.header("content-type", content_type)
    }

    /// Signs and sends the request.
    pub async fn send(&self, transport: &dyn Transport) -> Result<Reply, ExternalError> {
        transport.send(self.head(&transport.http_date()), self.body.clone()).await
    }

    /// Sends the request. If its container, queue or table doesn't exist, creates that and sends the request again.
    pub async fn send_creating(
        &self,
        transport: &dyn Transport,
        create: impl FnOnce() -> StorageRequest<'a>,
    ) -> Result<Reply, ExternalError> {
        let reply = self.send(transport).await?;
        if !reply.is(StatusCode::NOT_FOUND) {
            return Ok(reply);
        }
        create().send(transport).await?.created()?;
        self.send(transport).await
    }

    fn head(&self, date: &str) -> http::request::Builder {
        let mut head = Request::builder().method(self.method.clone()).header("x-ms-date", date);
        for (name, value) in &self.headers {
            head = head.header(*name, *value);
        }
        if self.method == Method::PUT {
            // Azure requires the header for an empty body too.
            head = head.header("content-length", self.body.len());
        }
        let mut query: Vec<String> =
            self.query.iter().map(|(name, value)| format!("{name}={}", escaped(value))).collect();
        match self.account.credential {
            Credential::Key(key) => head = head.header("authorization", self.authorization(key, date)),
            Credential::Token(signature) if signature.is_empty() => {}
            Credential::Token(signature) => query.push(signature.clone()),
        }
        let separator = if query.is_empty() { "" } else { "?" };
        head.uri(format!("{}/{}{separator}{}", self.account.base(), self.path, query.join("&")))
    }

    fn authorization(&self, key: &[u8], date: &str) -> String {
        let Account { name: account, endpoint, is_table_service, .. } = self.account;
        let resource = format!("/{account}{}/{}", endpoint.path().trim_end_matches('/'), self.path);
        if is_table_service {
            return format!("SharedKeyLite {account}:{}", sign(key, &format!("{date}\n{resource}")));
        }
        let length = if self.body.is_empty() { String::new() } else { self.body.len().to_string() };
        let [content_type, if_match, range] = ["content-type", "if-match", "range"]
            .map(|name| self.headers.get(name).copied().unwrap_or_default());
        // The empty lines stand for standard headers that are never sent.
        let mut text =
            format!("{}\n\n\n{length}\n\n{content_type}\n\n\n{if_match}\n\n\n{range}\n", self.method);
        let mut headers: BTreeMap<&str, &str> = self.headers.clone();
        headers.insert("x-ms-date", date);
        for (name, value) in headers.into_iter().filter(|(name, _)| name.starts_with("x-ms-")) {
            text.extend([name, ":", value, "\n"]);
        }
        text.push_str(&resource);
        for (name, value) in &self.query {
            text.extend(["\n", *name, ":", value.as_str()]);
        }
        format!("SharedKey {account}:{}", sign(key, &text))
    }
}
