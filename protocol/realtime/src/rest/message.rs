//! Bodies of REST: the message that is sent, and what an answer says besides its status.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::RestError;
use crate::decoder::Decoder;
use crate::encoded::Encoded;
use crate::limits::{Limits, REST_BODY_BYTES_MAX};
use crate::message::{Invocation, Message};
use crate::msgpack_tokens::{Token, Unpack, UnpackError};
use crate::protocol::Protocol;

/// The message in the body of a request that sends.
#[derive(Clone, Debug)]
pub struct RestMessage {
    /// The method that clients are called at.
    pub target: String,
    /// Its arguments: a JSON array.
    pub arguments: Bytes,
    /// The call, ready for all clients.
    pub invocation: Encoded,
}

/// The SDKs write small letters, older ones of .NET capitals.
#[derive(Deserialize)]
struct Body<'a> {
    #[serde(alias = "Target")]
    target: String,
    #[serde(borrow, default, alias = "Arguments")]
    arguments: Option<&'a RawValue>,
}

impl RestMessage {
    /// Reads a body. Missing arguments are none; `rawBytes` and `rawOnly` are not looked at.
    pub fn parse(body: &Bytes) -> Result<RestMessage, RestError> {
        check_length(body)?;
        // .NET writes a byte order mark when it is asked for UTF-8.
        let text = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body);
        if text.trim_ascii_start().first() != Some(&b'{') {
            return Err(bad("expected an object".to_owned()));
        }
        let read: Body<'_> = serde_json::from_slice(text).map_err(|error| bad(error.to_string()))?;
        if read.target.is_empty() {
            return Err(bad("the target is empty".to_owned()));
        }
        let arguments = match read.arguments {
            Some(arguments) => body.slice_ref(arguments.get().as_bytes()),
            None => Bytes::from_static(b"[]"),
        };
        let invocation = Encoded::invocation(&read.target, arguments.clone())?;
        Ok(RestMessage { target: read.target, arguments, invocation })
    }

    /// Reads a body of type `application/octet-stream`: the finished call for each protocol that the back end has, as
    /// a MessagePack map from the protocol's name to the message with its frame. Clients of a protocol that it hasn't
    /// get the call converted.
    pub fn packed(body: &Bytes) -> Result<RestMessage, RestError> {
        check_length(body)?;
        let broken = |error: UnpackError| match error {
            UnpackError::Bad(what) => bad(format!("expected {what}")),
            UnpackError::TooDeep => bad("it is too deep".to_owned()),
        };
        let mut from = Unpack::new(body);
        let Token::Map(count) = from.token().map_err(broken)? else {
            return Err(bad("expected a map of protocols".to_owned()));
        };
        let mut json = None;
        let mut msgpack = None;
        for _ in 0..count {
            let protocol = Protocol::from_name(from.str().map_err(broken)?);
            let Token::Bin(message) = from.token().map_err(broken)? else {
                return Err(bad("expected a message as bytes".to_owned()));
            };
            match protocol {
                Some(Protocol::Json) => json = Some(call(Protocol::Json, body.slice_ref(message))?),
                Some(Protocol::MessagePack) => {
                    msgpack = Some(call(Protocol::MessagePack, body.slice_ref(message))?);
                }
                None => {}
            }
        }
        let (target, arguments) = match (&json, &msgpack) {
            (Some(call), _) => (call.target.clone(), call.arguments.array().raw().clone()),
            (None, Some(call)) => (call.target.clone(), call.arguments.array().to_json()?),
            (None, None) => return Err(bad("it has neither json nor messagepack".to_owned())),
        };
        let invocation = match msgpack {
            Some(call) => {
                let packed = call.arguments.array().raw().clone();
                Encoded::invocation_in_both(&target, arguments.clone(), packed)?
            }
            None => Encoded::invocation(&target, arguments.clone())?,
        };
        Ok(RestMessage { target, arguments, invocation })
    }
}

fn bad(detail: String) -> RestError {
    RestError::BadMessage { detail }
}

fn check_length(body: &Bytes) -> Result<(), RestError> {
    let bytes = body.len();
    let limit = REST_BODY_BYTES_MAX;
    if bytes > limit { Err(RestError::BodyTooLong { bytes, limit }) } else { Ok(()) }
}

/// The call in a message with its frame.
fn call(protocol: Protocol, framed: Bytes) -> Result<Invocation, RestError> {
    let most = REST_BODY_BYTES_MAX;
    let limits = Limits { message_bytes_max: most, arguments_max: most, ..Limits::default() };
    let mut decoder = Decoder::new(protocol, limits);
    decoder.feed(framed);
    match decoder.next() {
        Ok(Some(Message::Invocation(call))) if !call.target.is_empty() => Ok(call),
        Ok(_) => Err(bad(format!("the message in {} is no call", protocol.name()))),
        Err(error) => Err(bad(error.to_string())),
    }
}

/// A notice that a REST response may carry besides its status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The connection isn't there: nothing was sent to it.
    ConnectionNotExisted,
    /// No connection of the user is there.
    UserNotExisted,
    /// Nobody is in the group.
    GroupNotExisted,
    /// The user wasn't in the group.
    UserNotInGroup,
    /// The connection that was to be changed isn't there.
    ConnectionNotFound,
}

/// The body that carries a [`Notice`]; its code is in the header `x-ms-error-code` too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceResponse {
    /// `{level}.{scope}.{error_kind}`.
    pub code: String,
    /// `Info`, `Warning` or `Error`.
    pub level: &'static str,
    /// The scope of the notice.
    pub scope: &'static str,
    /// The kind of error.
    pub error_kind: &'static str,
    /// For people.
    pub message: String,
    /// Whether the request was done all the same.
    pub is_success: bool,
}

/// The header that repeats a response's code.
pub const ERROR_CODE_HEADER: &str = "x-ms-error-code";

impl ServiceResponse {
    /// The response for a notice about `name`.
    pub fn new(notice: Notice, name: &str) -> ServiceResponse {
        let (level, scope, error_kind, text) = match notice {
            Notice::ConnectionNotExisted => ("Warning", "Connection", "NotExisted", "does not exist"),
            Notice::UserNotExisted => ("Warning", "User", "NotExisted", "has no connection"),
            Notice::GroupNotExisted => ("Warning", "Group", "NotExisted", "has no connection"),
            Notice::UserNotInGroup => ("Info", "User", "NotInGroup", "is not in the group"),
            Notice::ConnectionNotFound => ("Error", "Connection", "NotExisted", "does not exist"),
        };
        ServiceResponse {
            code: format!("{level}.{scope}.{error_kind}"),
            level,
            scope,
            error_kind,
            message: format!("{scope} '{name}' {text}."),
            is_success: level != "Error",
        }
    }

    /// The response as JSON.
    pub fn to_json(&self) -> Vec<u8> {
        let mut out = Vec::new();
        crate::convert::write_json(&mut out, self);
        out
    }
}
