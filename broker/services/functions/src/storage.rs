//! How an app is stored in the cluster: its manifest, its archives, and the metadata of its functions.

pub(crate) mod app_store;
pub(crate) mod archive;
pub(crate) mod archive_file;
pub(crate) mod function_metadata;
pub(crate) mod manifest;
pub(crate) mod unpacked;

use bytes::Bytes;
use fleetline_bindings::blob_store::BlobStore;
use fleetline_runtime::{Codec, Table};

/// The chunks of all blobs, by `<blob ID>/<chunk number>`.
pub(crate) const CHUNKS: Table<Bytes> = Table::new("fn/a/", Codec::RAW);
/// The archives and the metadata of function apps.
pub(crate) const APP_BLOBS: BlobStore = BlobStore::new(CHUNKS);
