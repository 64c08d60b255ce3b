//! Upserts, reads and queries documents with the REST API of Cosmos DB for NoSQL.
//!
//! A write must repeat the document's partition key in a header, so each container's definition is read and cached.
//!
//! Not here: query plans. A query that sorts or aggregates works only within one physical partition.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use fleetline_azure::{Credential, Reply, Transport, escaped, sign};
use http::request::Builder;
use http::{Method, Request, StatusCode};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value as Json, json};

use super::connection::Connection;
use super::{External, ExternalError, count_page, is_key};

const VERSION: &str = "2018-12-31";
const PARTITION_KEY: &str = "x-ms-documentdb-partitionkey";
const CACHED_CONTAINERS_MAX: usize = 1024;

/// The paths of each container's partition key, by the container's URL.
pub(super) type PartitionKeys = Mutex<HashMap<String, Arc<[String]>>>;

/// A container with valid names.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Container {
    pub(crate) database: String,
    pub(crate) name: String,
    pub(crate) if_missing: IfMissing,
}

/// The handling of a container that doesn't exist.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum IfMissing {
    /// It counts as an outage, which an operator can end.
    Wait,
    /// The data is at fault, because it has chosen the container.
    Reject,
    Create {
        partition_key: String,
        throughput: Option<u64>,
    },
}

/// Checks the ID of a database, a container or a document.
pub(crate) fn resource_id(id: &str) -> Result<String, String> {
    let is_valid = is_key(id) && !matches!(id, "" | "." | "..") && !id.ends_with(' ');
    is_valid.then(|| id.to_owned()).ok_or_else(|| format!("{id:?} is not a valid ID in Cosmos DB"))
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Page {
    documents: Vec<Box<RawValue>>,
}

/// The documents of a container.
#[derive(Clone, Copy)]
pub(crate) struct Documents<'a> {
    pub(crate) external: &'a External,
    pub(crate) connection: &'a Connection,
    pub(crate) container: &'a Container,
}

impl Documents<'_> {
    /// Creates a document, or replaces the document with the same ID and partition key.
    pub(crate) async fn upsert(self, document: &Bytes) -> Result<(), ExternalError> {
        let key = format!("{}/{}/{}", self.connection.base(), self.container.database, self.container.name);
        let cached = self.external.partition_keys.lock().get(&key).cloned();
        if let Some(paths) = cached {
            let reply = self.post(document, &paths).await?;
            // The container may have been deleted, or created again with another partition key.
            if !reply.is(StatusCode::NOT_FOUND) && !reply.is(StatusCode::BAD_REQUEST) {
                return reply.success().map(drop);
            }
        }
        let paths = self.partition_key_paths().await?;
        {
            let mut cache = self.external.partition_keys.lock();
            if cache.len() >= CACHED_CONTAINERS_MAX {
                cache.clear();
            }
            cache.insert(key, paths.clone());
        }
        self.post(document, &paths).await?.success().map(drop)
    }

    /// Reads a document, if it exists.
    pub(crate) async fn read(
        self,
        id: &str,
        partition_key: Option<&str>,
    ) -> Result<Option<Bytes>, ExternalError> {
        if resource_id(id).is_err() {
            return Ok(None);
        }
        let Some(key) = partition_key else {
            let parameters = [("@id".to_owned(), id.to_owned())];
            let found = self.query("SELECT * FROM c WHERE c.id = @id", &parameters, None).await?;
            return Ok(found.first().map(|document| Bytes::copy_from_slice(document.get().as_bytes())));
        };
        let head = self.in_container(Method::GET, &["docs", id]).header(PARTITION_KEY, ascii(&json!([key])));
        Ok(self.external.send(head, Bytes::new()).await?.found()?.map(|reply| reply.0.into_body()))
    }

    /// All results of a query.
    pub(crate) async fn query(
        self,
        query: &str,
        parameters: &[(String, String)],
        partition_key: Option<&str>,
    ) -> Result<Vec<Box<RawValue>>, ExternalError> {
        let parameters: Vec<Json> =
            parameters.iter().map(|(name, value)| json!({ "name": name, "value": value })).collect();
        let body = Bytes::from(json!({ "query": query, "parameters": parameters }).to_string());
        let scope = match partition_key {
            Some(key) => Some((PARTITION_KEY, ascii(&json!([key])))),
            None => self.only_range().await?.map(|id| ("x-ms-documentdb-partitionkeyrangeid", id)),
        };
        let mut documents = Vec::new();
        let mut bytes = 0;
        let mut continuation = None;
        loop {
            let mut head = self
                .in_container(Method::POST, &["docs"])
                .header("content-type", "application/query+json")
                .header("x-ms-documentdb-isquery", "True")
                .header("x-ms-documentdb-query-enablecrosspartition", "True")
                .header("x-ms-max-item-count", "1000");
            for (name, value) in scope.iter().chain(&continuation) {
                head = head.header(*name, value.as_str());
            }
            let reply =
                self.external.send(head, body.clone()).await?.found()?.ok_or_else(|| self.missing())?;
            count_page(&reply, &mut bytes)?;
            documents.extend(reply.json::<Page>()?.documents);
            let Some(token) = reply.header("x-ms-continuation") else { return Ok(documents) };
            continuation = Some(("x-ms-continuation", token.to_owned()));
        }
    }

    /// The ID of the container's physical partition, if it has only one.
    async fn only_range(self) -> Result<Option<String>, ExternalError> {
        let reply = self.external.send(self.in_container(Method::GET, &["pkranges"]), Bytes::new()).await?;
        let answer: Json = reply.found()?.ok_or_else(|| self.missing())?.json()?;
        let ranges = answer["PartitionKeyRanges"].as_array().filter(|ranges| ranges.len() == 1);
        Ok(ranges.and_then(|ranges| ranges[0]["id"].as_str()).map(str::to_owned))
    }

    async fn post(self, document: &Bytes, paths: &[String]) -> Result<Reply, ExternalError> {
        let mut head = self
            .in_container(Method::POST, &["docs"])
            .header("content-type", "application/json")
            .header("x-ms-documentdb-is-upsert", "True");
        if !paths.is_empty() {
            let parsed: Json = serde_json::from_slice(document).unwrap_or_default();
            // An empty object stands for an undefined value.
            let values = paths.iter().map(|path| parsed.pointer(path).cloned().unwrap_or_else(|| json!({})));
            head = head.header(PARTITION_KEY, ascii(&values.collect()));
        }
        self.external.send(head, document.clone()).await
    }

    async fn partition_key_paths(self) -> Result<Arc<[String]>, ExternalError> {
        let read = || self.external.send(self.in_container(Method::GET, &[]), Bytes::new());
        let mut reply = read().await?;
        if reply.is(StatusCode::NOT_FOUND) {
            self.create().await?;
            reply = read().await?;
        }
        let definition: Json = reply.success()?.json()?;
        let paths = definition["partitionKey"]["paths"].as_array().into_iter().flatten();
        Ok(paths.filter_map(Json::as_str).map(|path| path.replace('"', "")).collect())
    }

    async fn create(self) -> Result<(), ExternalError> {
        let Container { database, name, if_missing } = self.container;
        let IfMissing::Create { partition_key, throughput } = if_missing else { return Err(self.missing()) };
        let post = |head: Builder, body: Json| {
            self.external.send(head.header("content-type", "application/json"), body.to_string().into())
        };
        post(self.head(Method::POST, &["dbs"]), json!({ "id": database })).await?.created()?;
        let mut head = self.head(Method::POST, &["dbs", database, "colls"]);
        if let Some(throughput) = throughput {
            head = head.header("x-ms-offer-throughput", *throughput);
        }
        post(head, json!({ "id": name, "partitionKey": { "paths": [partition_key], "kind": "Hash" } }))
            .await?
            .created()
    }

    fn missing(self) -> ExternalError {
        let Container { database, name, if_missing } = self.container;
        let reason = format!("the container {name:?} of the database {database:?} doesn't exist");
        if *if_missing == IfMissing::Reject {
            ExternalError::Rejected(reason)
        } else {
            ExternalError::Unavailable(reason)
        }
    }

    fn in_container(self, method: Method, rest: &[&str]) -> Builder {
        let container = ["dbs", self.container.database.as_str(), "colls", self.container.name.as_str()];
        self.head(method, &[&container[..], rest].concat())
    }

    fn head(self, method: Method, path: &[&str]) -> Builder {
        let date = self.external.http_date();
        let token = match &self.connection.credential {
            Credential::Key(key) => {
                format!("type=master&ver=1.0&sig={}", signature(key, &method, path, &date))
            }
            Credential::Token(token) => token.clone(),
        };
        let segments: Vec<String> = path.iter().map(|segment| escaped(segment).to_string()).collect();
        Request::builder()
            .method(method)
            .uri(format!("{}/{}", self.connection.base(), segments.join("/")))
            .header("authorization", escaped(&token).to_string())
            .header("accept", "application/json")
            .header("x-ms-date", date)
            .header("x-ms-version", VERSION)
    }
}

/// Signs a request. The path alternates between resource types and IDs, and isn't empty.
fn signature(key: &[u8], method: &Method, path: &[&str], date: &str) -> String {
    let kind = path[(path.len() - 1) / 2 * 2];
    let link = path[..path.len() / 2 * 2].join("/");
    let verb = method.as_str().to_ascii_lowercase();
    sign(key, &format!("{verb}\n{kind}\n{link}\n{}\n\n", date.to_ascii_lowercase()))
}

/// JSON for a header, which must be ASCII.
fn ascii(value: &Json) -> String {
    let mut text = String::new();
    for unit in value.to_string().encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte) if byte < 0x7f => text.push(char::from(byte)),
            _ => text.push_str(&format!("\\u{unit:04x}")),
        }
    }
    text
}
