//! The content type, the metadata and the block list of an uploaded file.
//!
//! They are stored as a small JSON object beside the file, because a local folder can't hold attributes. A file without such
//! an object has the type `application/octet-stream` and no metadata. In a bucket, the file's own object has the content type
//! too, for programs that read the bucket.

use std::collections::BTreeMap;

use http::Response;
use object_store::{Attribute, Attributes, GetOptions, ObjectStoreExt};
use serde::{Deserialize, Serialize};

use super::errors::StorageError;
use super::{ObjectFront, PROPERTIES, hashed};
use crate::call::Call;
use crate::message::header_text;
use crate::reply::{self, Body};
use crate::request_header_case::METADATA_PREFIX;

const DEFAULT_TYPE: &str = "application/octet-stream";
/// Bytes of all names and values of the metadata, as in Blob Storage.
const METADATA_BYTES_MAX: usize = 8 << 10;
/// Bytes of a content type.
const TYPE_BYTES_MAX: usize = 1024;

/// The properties that a client has set on a file.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Properties {
    content_type: Option<String>,
    metadata: BTreeMap<String, String>,
    /// The Base64 ID and the size of each block, if a block list has written the file. Earlier releases ignore this field.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) blocks: Vec<(String, u64)>,
}

impl Properties {
    /// The properties in a request. If `body_is_file`, the type of the request's body is the default.
    pub(super) fn of(call: &Call, body_is_file: bool) -> Result<Properties, StorageError> {
        let given = |name| call.header(name).filter(|value| !value.is_empty());
        let content_type = given("x-ms-blob-content-type").or(given("content-type").filter(|_| body_is_file));
        if content_type.is_some_and(|value| value.len() > TYPE_BYTES_MAX) {
            let text = format!("the content type is longer than {TYPE_BYTES_MAX} bytes");
            return Err(StorageError::bad("InvalidHeaderValue", text));
        }
        let mut metadata = BTreeMap::new();
        for (name, value) in call.spelled_headers() {
            if let Some((prefix, name)) = name.split_at_checked(METADATA_PREFIX.len())
                && prefix.eq_ignore_ascii_case(METADATA_PREFIX)
            {
                metadata.insert(name.to_owned(), header_text(value).into_owned());
            }
        }
        if metadata.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>() > METADATA_BYTES_MAX {
            let text = format!("the metadata is larger than {METADATA_BYTES_MAX} bytes");
            return Err(StorageError::bad("MetadataTooLarge", text));
        }
        let content_type = content_type.filter(|value| *value != DEFAULT_TYPE).map(str::to_owned);
        Ok(Properties { content_type, metadata, blocks: Vec::new() })
    }

    /// The stored properties of a file.
    pub(super) async fn load(objects: &ObjectFront, blob: &str) -> Result<Properties, StorageError> {
        match objects.get(&hashed(PROPERTIES, blob), GetOptions::default()).await {
            Ok(found) => serde_json::from_slice(&found.bytes().await?).map_err(StorageError::internal),
            Err(object_store::Error::NotFound { .. }) => Ok(Properties::default()),
            Err(error) => Err(error.into()),
        }
    }

    /// Stores the properties of a file, unless they are the default and none are stored. Stored properties are overwritten
    /// even with the default, so that an upload needs no permission to delete.
    pub(super) async fn save(&self, objects: &ObjectFront, blob: &str) -> Result<(), StorageError> {
        let location = hashed(PROPERTIES, blob);
        if *self == Properties::default() && objects.head(&location).await?.is_none() {
            return Ok(());
        }
        let text = serde_json::to_vec(self).map_err(StorageError::internal)?;
        objects.store.put(&location, text.into()).await.map_err(StorageError::internal)?;
        Ok(objects.spares.remove(&*objects.store, &location).await?)
    }

    /// The attributes of the file's object in a bucket.
    pub(super) fn attributes(&self) -> Attributes {
        let mut attributes = Attributes::new();
        // curl and urllib send this type if none is given, and some stores then read the body as a form.
        let is_form = |name: &&String| name.starts_with("application/x-www-form-urlencoded");
        if let Some(content_type) = self.content_type.as_ref().filter(|name| !is_form(name)) {
            attributes.insert(Attribute::ContentType, content_type.clone().into());
            // A browser must not run a device's file as a page.
            attributes.insert(Attribute::ContentDisposition, "attachment".into());
        }
        attributes
    }

    /// Adds the properties to a response.
    pub(super) fn describe(&self, response: &mut Response<Body>) {
        reply::put(response, "content-type", self.content_type.as_deref().unwrap_or(DEFAULT_TYPE));
        for (name, value) in &self.metadata {
            reply::add_spelled(response, format!("{METADATA_PREFIX}{name}"), value);
        }
    }
}
