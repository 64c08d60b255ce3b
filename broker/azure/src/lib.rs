//! The REST protocol of Azure Storage: signed requests, their responses, and the client for blobs.
//!
//! The bindings of functions and the import and export jobs use this crate. It opens no connection: each caller provides a
//! [`Transport`], which sends through the node's outbound client and so applies the address rule.
//!
//! Invariant: no error contains a key or a signature.
//!
//! Not here: connection strings and retries. Backups, uploads and file endpoints work on any object store, so they use
//! `object_store`. That library can't create a container, choose block IDs, or address every valid blob name.
#![deny(missing_docs)]

mod account;
mod blobs;
mod names;
mod storage_request;
mod transport;

pub use account::{Account, Credential, sign};
pub use blobs::{Blob, BlobClient, BlobPath, ListedBlob};
pub use names::{InvalidName, check_name, escaped, is_unprintable};
pub use storage_request::StorageRequest;
pub use transport::{ExternalError, Reply, Transport};
