//! How an app is stored in the cluster: its manifest, its archives, and the metadata of its functions.

pub(crate) mod archive;
pub(crate) mod archive_file;
pub(crate) mod blobs;
pub(crate) mod function_metadata;
pub(crate) mod manifest;
pub(crate) mod unpacked;
