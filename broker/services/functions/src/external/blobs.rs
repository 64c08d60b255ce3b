//! Reads, writes and lists blobs.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::Method;
use percent_encoding::percent_decode_str;
use serde::Deserialize;

use super::connection::Connection;
use super::storage_request::StorageRequest;
use super::{External, ExternalError, Reply, check_name, escaped, is_unprintable, iso_date};

const NAME_CHARS_MAX: usize = 1024;

/// A valid container name and blob name. The blob name is empty for the container itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BlobPath {
    pub(crate) container: String,
    pub(crate) name: String,
}

impl BlobPath {
    pub(crate) fn new(container: &str, name: &str) -> Result<BlobPath, String> {
        if !matches!(container, "$web" | "$root" | "$logs") {
            check_name("container", container)?;
        }
        if name.chars().count() > NAME_CHARS_MAX {
            return Err(format!("the blob name has more than {NAME_CHARS_MAX} characters"));
        }
        // URL parsers resolve these segments even if they are escaped, and Azure reads a backslash as a slash.
        if name.split(['/', '\\']).any(|segment| matches!(segment, "." | ".."))
            || name.contains(is_unprintable)
        {
            return Err(format!("the blob name {name:?} has a control character or a segment . or .."));
        }
        Ok(BlobPath { container: container.to_owned(), name: name.to_owned() })
    }

    /// Parses `container/name`, or the URL of a blob in the connection's account.
    pub(crate) fn parse(connection: &Connection, text: &str) -> Result<BlobPath, String> {
        let in_account = text.strip_prefix(connection.base()).and_then(|rest| rest.strip_prefix('/'));
        let path = in_account.map_or(text.into(), |path| percent_decode_str(path).decode_utf8_lossy());
        let (container, name) = path.split_once('/').unwrap_or((&path, ""));
        if container.ends_with(':') {
            return Err(format!("the blob's URL doesn't begin with {}", connection.base()));
        }
        BlobPath::new(container, name)
    }

    pub(crate) fn url(&self, connection: &Connection) -> String {
        format!("{}/{}", connection.base(), self.escaped())
    }

    fn escaped(&self) -> String {
        let segments: Vec<String> =
            self.name.split('/').map(|segment| escaped(segment).to_string()).collect();
        format!("{}/{}", self.container, segments.join("/"))
    }
}

/// A blob with its properties.
pub(crate) struct Blob {
    /// Empty if only the properties were read.
    pub(crate) content: Bytes,
    pub(crate) length: u64,
    /// Without quotes.
    pub(crate) etag: String,
    pub(crate) content_type: String,
    pub(crate) last_modified: String,
    pub(crate) metadata: BTreeMap<String, String>,
}

impl Blob {
    fn of(reply: Reply) -> Blob {
        let header = |name: &str| reply.header(name).unwrap_or_default();
        let metadata = reply.0.headers().iter().filter_map(|(name, value)| {
            Some((name.as_str().strip_prefix("x-ms-meta-")?.to_owned(), value.to_str().ok()?.to_owned()))
        });
        Blob {
            content: reply.0.body().clone(),
            length: header("content-length").parse().unwrap_or_default(),
            etag: header("etag").trim_matches('"').to_owned(),
            content_type: header("content-type").to_owned(),
            last_modified: iso_date(header("last-modified")),
            metadata: metadata.collect(),
        }
    }
}

/// A page of a container's blobs.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listing {
    blobs: ListedBlobs,
    #[serde(default)]
    next_marker: String,
}

#[derive(Default, Deserialize)]
struct ListedBlobs {
    #[serde(default, rename = "Blob")]
    list: Vec<ListedBlob>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ListedBlob {
    pub(crate) name: String,
    properties: ListedProperties,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedProperties {
    etag: String,
}

impl ListedBlob {
    /// The ETag without quotes.
    pub(crate) fn etag(&self) -> &str {
        self.properties.etag.trim_matches('"')
    }
}

impl External {
    /// Reads a blob, if it exists.
    pub(crate) async fn blob(
        &self,
        connection: &Connection,
        path: &BlobPath,
    ) -> Result<Option<Blob>, ExternalError> {
        let reply = StorageRequest::new(connection, Method::GET, &path.escaped()).send(self).await?;
        Ok(reply.found()?.map(Blob::of))
    }

    /// Reads the properties of a blob, if it exists.
    pub(crate) async fn blob_properties(
        &self,
        connection: &Connection,
        path: &BlobPath,
    ) -> Result<Option<Blob>, ExternalError> {
        let reply = StorageRequest::new(connection, Method::HEAD, &path.escaped()).send(self).await?;
        Ok(reply.found()?.map(Blob::of))
    }

    /// Creates or replaces a block blob. Creates its container if necessary.
    pub(crate) async fn put_blob(
        &self,
        connection: &Connection,
        path: &BlobPath,
        content: Bytes,
    ) -> Result<(), ExternalError> {
        let escaped = path.escaped();
        let request = StorageRequest::new(connection, Method::PUT, &escaped)
            .header("x-ms-blob-type", "BlockBlob")
            .body("application/octet-stream", content);
        let create =
            || StorageRequest::new(connection, Method::PUT, &path.container).query("restype", "container");
        request.send_creating(self, create).await?.success().map(drop)
    }

    /// At most `count` blobs whose names begin with `prefix.name`, and the marker of the next page. The marker is empty
    /// before the first page and after the last page.
    pub(crate) async fn list_blobs(
        &self,
        connection: &Connection,
        prefix: &BlobPath,
        marker: &str,
        count: usize,
    ) -> Result<(Vec<ListedBlob>, String), ExternalError> {
        let request = StorageRequest::new(connection, Method::GET, &prefix.container)
            .query("restype", "container")
            .query("comp", "list")
            .query("prefix", &prefix.name)
            .query("marker", marker)
            .query("maxresults", count);
        let reply = request.send(self).await?.found()?;
        let listing: Listing = reply.map(|reply| reply.xml()).transpose()?.unwrap_or_default();
        Ok((listing.blobs.list, listing.next_marker))
    }
}
