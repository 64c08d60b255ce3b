//! The parts of the stream between a client and its app server that a relay must parse: the handshake and message
//! boundaries.

use bytes::Bytes;
use serde_json::{Map, Value, json};

use crate::handshake::HandshakeError;
use crate::limits::{HANDSHAKE_BYTES_MAX, PREFIX_BYTES_MAX};
use crate::{Protocol, RECORD_SEPARATOR};

/// The protocol name in the handshake request at the start of `input`; `None` while the request is incomplete. The app
/// decides which protocols and versions it supports.
///
/// # Errors
/// The input doesn't start with a handshake request.
pub fn requested_protocol(input: &[u8]) -> Result<Option<String>, HandshakeError> {
    let limit = HANDSHAKE_BYTES_MAX;
    let Some(end) = input.iter().take(limit).position(|byte| *byte == RECORD_SEPARATOR) else {
        return if input.len() < limit { Ok(None) } else { Err(HandshakeError::TooLong { limit }) };
    };
    let request: Value = serde_json::from_slice(&input[..end]).map_err(|_| HandshakeError::NotHandshake)?;
    let name = request["protocol"].as_str().ok_or(HandshakeError::NotHandshake)?;
    Ok(Some(name.to_ascii_lowercase()))
}

/// How the messages of a protocol are delimited. Other protocols, such as `blazorpack`, use MessagePack's length prefix.
pub fn framing(protocol: &str) -> Protocol {
    Protocol::from_name(protocol).unwrap_or(Protocol::MessagePack)
}

/// Whether a handshake response, with its separator, accepts the client.
pub fn is_accepted(response: &[u8]) -> bool {
    let body = response.strip_suffix(&[RECORD_SEPARATOR]).unwrap_or_default();
    serde_json::from_slice::<Map<String, Value>>(body)
        .is_ok_and(|fields| !fields.contains_key("type") && fields.get("error").is_none_or(Value::is_null))
}

/// A handshake response that refuses the client.
pub fn refusal(error: &str) -> Bytes {
    format!("{}\u{1e}", json!({ "error": error })).into()
}

/// The number of bytes at the start of `bytes` that are complete messages.
pub fn complete_len(framing: Protocol, bytes: &[u8]) -> usize {
    if framing == Protocol::Json {
        return bytes.iter().rposition(|byte| *byte == RECORD_SEPARATOR).map_or(0, |at| at + 1);
    }
    let mut rest = bytes;
    while let Some(after) = skip_prefixed(rest) {
        rest = after;
    }
    bytes.len() - rest.len()
}

fn skip_prefixed(bytes: &[u8]) -> Option<&[u8]> {
    let last = bytes.iter().take(PREFIX_BYTES_MAX).position(|byte| byte & 0x80 == 0)?;
    let (prefix, rest) = bytes.split_at(last + 1);
    let length = prefix.iter().rev().fold(0_usize, |length, byte| (length << 7) | usize::from(byte & 0x7f));
    rest.get(length..)
}
