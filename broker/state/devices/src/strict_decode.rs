//! Strict decoding of stored protobuf entries and rows, which refuses unknown fields.
//!
//! A protobuf decoder silently drops unknown fields. For stored data, that would let replicas of two releases
//! diverge. All stored data comes from the same encoder, which gives each value exactly one encoded length. A dropped
//! field is therefore detected because the decoded value is shorter than its bytes.
//!
//! For the same reason, a field that is added to a stored format must not be `required`. Old data lacks the field and
//! would be refused.

use fleetline_codec::DecodeError;
use prost::Message;

/// Reads a stored message.
///
/// # Errors
/// For bytes of another form, and for a field that this release doesn't know: the replica must stop.
pub fn read<M: Message + Default>(what: &'static str, bytes: &[u8]) -> Result<M, DecodeError> {
    let message = M::decode(bytes).map_err(|_| DecodeError::Invalid { what, reason: "malformed" })?;
    if message.encoded_len() == bytes.len() { Ok(message) } else { Err(DecodeError::UnknownField { what }) }
}
