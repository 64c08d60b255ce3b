//! Encryption at rest for secrets, used when the node has a data key. To *seal* is to encrypt and authenticate, and
//! to *open* is to decrypt.
//!
//! `broker/node` wraps the log, the state store and the snapshot disk with these types when it opens its storage.
//! Without a data key they are not used.
//!
//! ```text
//!   NodeLog     entries, but for batches of records       SealedLog     each entry for itself
//!   StateStore  rows with keys, settings, apps, commands  SealedState   each value for itself
//!   Disk        snapshots                                 SealedDisk    blocks of a file
//! ```
//!
//! Each node has its own secret, and replicas exchange plaintext over mutual TLS. A node can therefore enable
//! encryption at any time, independently of its peers.
//!
//! Invariants:
//! 1. No pair of key and nonce is used twice, even after rewrites, truncations or renames. A key is derived from a
//!    random salt, and seals a limited number of values. Their nonces hold a counter, and random bits for the case that
//!    a snapshot of a virtual machine is resumed with its memory. A file block gets a random nonce each time it is
//!    written. Random bits come from the kernel each time, because a generator or a buffer in the process would be resumed
//!    too. Linux reseeds at once if the hypervisor announces the resumption (VM generation ID), and otherwise later.
//! 2. An encrypted value can be decrypted only at its original location, because the location is authenticated with
//!    it.
//! 3. Data that was stored before encryption was enabled remains readable.
//! 4. The checksums of the log, the state and snapshots cover the ciphertext or its plaintext, so torn and corrupted
//!    bytes are still detected.
//!
//! Not here: obtaining the secret. Device telemetry is not encrypted.
#![deny(missing_docs)]

mod disk;
mod log;
mod sealer;
mod state;
mod wrong_secret;

pub use disk::SealedDisk;
pub use log::SealedLog;
pub use sealer::Sealer;
pub use state::{SealedState, reseal};
pub use wrong_secret::is_wrong_secret;
