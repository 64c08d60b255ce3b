//! Hashes from which stable IDs are derived.

use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};

/// A number derived from these bytes.
pub fn number_of(bytes: &[u8]) -> u64 {
    let hash = digest(&SHA256, bytes);
    let mut first = [0; 8];
    first.copy_from_slice(&hash.as_ref()[..8]);
    u64::from_le_bytes(first)
}

/// The SHA-256 hash, in lower-case hex.
pub fn sha256_hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(digest(&SHA256, bytes).as_ref())
}
