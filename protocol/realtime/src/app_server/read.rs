//! Decodes the messages of app servers, without copying.
//!
//! Older SDKs send shorter arrays, so a missing item reads as nil. Surplus items and unknown types are ignored.

use super::ResultId;
use crate::DecodeError;
use crate::limits::DEPTH_MAX;
use crate::msgpack_tokens::{Token, Unpack, UnpackError};

/// The connection type that only sends.
const WEAK: i64 = 2;
/// Keys of the extension map.
const TTL: u64 = 2;
const FILTER: u64 = 4;
/// The most hub protocols in one message. Apps have up to three.
const PROTOCOLS_MAX: usize = 16;

/// One hub message, encoded in each protocol of the app.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Payloads<'a> {
    /// Protocol names, each with the complete message.
    pub by_protocol: Vec<(&'a str, &'a [u8])>,
    /// The same as a MessagePack map, for [`crate::rest::RestMessage::packed`].
    pub packed: &'a [u8],
}

/// The clients that a message addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Recipients<'a> {
    /// All clients of the hub.
    All,
    /// The clients with these connection IDs.
    Connections(Vec<&'a str>),
    /// The clients of these users.
    Users(Vec<&'a str>),
    /// The members of these groups.
    Groups(Vec<&'a str>),
}

/// Recipients with exceptions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection<'a> {
    /// The addressed clients.
    pub recipients: Recipients<'a>,
    /// The connection IDs to leave out.
    pub excluded: Vec<&'a str>,
    /// The users to leave out.
    pub excluded_users: Vec<&'a str>,
}

/// A question that is answered with yes or no.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check<'a> {
    /// Whether the connection exists.
    Connection(&'a str),
    /// Whether the user has a connection.
    User(&'a str),
    /// Whether the group has a member.
    Group(&'a str),
    /// Whether the user (first) is in the group (second).
    UserInGroup(&'a str, &'a str),
}

/// A message from an app server.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum AppMessage<'a> {
    /// The first message.
    Handshake {
        /// The protocol version.
        version: i64,
        /// Whether the connection only sends, and must not get clients.
        is_weak: bool,
    },
    /// A keep-alive, with keys and values.
    Ping(Vec<(&'a str, &'a str)>),
    /// The app has ended one of this connection's clients.
    CloseConnection {
        /// The client's connection ID.
        connection: &'a str,
        /// The reason, if it is an error.
        error: Option<&'a str>,
    },
    /// Bytes for one of this connection's clients.
    Data {
        /// The client's connection ID.
        connection: &'a str,
        /// The bytes, which may end within a hub message.
        payload: &'a [u8],
    },
    /// A hub message for any clients.
    Send {
        /// The clients.
        to: Selection<'a>,
        /// The hub message.
        payloads: Payloads<'a>,
        /// Whether a filter expression narrows the selection.
        has_filter: bool,
    },
    /// A connection joins or leaves a group.
    Membership {
        /// The client's connection ID.
        connection: &'a str,
        /// The group; `None` leaves all groups.
        group: Option<&'a str>,
        /// Whether it joins or leaves.
        is_join: bool,
        /// The ID for the acknowledgement, if the app server wants one.
        ack: Option<i64>,
    },
    /// A user joins or leaves a group.
    UserMembership {
        /// The user ID.
        user: &'a str,
        /// The group; `None` leaves all groups.
        group: Option<&'a str>,
        /// Whether it joins or leaves.
        is_join: bool,
        /// How long the membership lasts.
        ttl_secs: Option<u64>,
        /// The ID for the acknowledgement, if the app server wants one.
        ack: Option<i64>,
    },
    /// A question.
    Check {
        /// The requested check.
        check: Check<'a>,
        /// The ID for the acknowledgement.
        ack: i64,
    },
    /// Closes any clients.
    Close {
        /// The clients.
        to: Selection<'a>,
        /// The reason that they are told.
        reason: Option<&'a str>,
        /// The ID for the acknowledgement.
        ack: i64,
    },
    /// Calls a client method that returns a result.
    Invoke {
        /// The call.
        id: ResultId<'a>,
        /// The hub message.
        payloads: Payloads<'a>,
    },
    /// A client's result.
    Completion {
        /// The call.
        id: ResultId<'a>,
        /// The name of the client's protocol.
        protocol: &'a str,
        /// The completion message. It is empty if the caller has received the result directly.
        payload: &'a [u8],
    },
    /// A call of a client has failed.
    Failure {
        /// The call.
        id: ResultId<'a>,
        /// The reason.
        error: &'a str,
    },
    /// Asks for a page of a group's members.
    ListGroup {
        /// The group.
        group: &'a str,
        /// The ID for the acknowledgement.
        ack: i64,
        /// The most members to return.
        limit: Option<i64>,
        /// The continuation token of the previous page.
        continuation: Option<&'a str>,
    },
    /// Asks for a signing key in exchange for a Microsoft Entra token.
    AccessKeyRequest,
    /// Reads or replaces the claims of an open connection.
    ClaimsRequest {
        /// The ID for the acknowledgement.
        ack: i64,
    },
    /// A type that needs no action.
    Ignored,
}

impl<'a> AppMessage<'a> {
    /// Decodes a message without its length prefix.
    ///
    /// # Errors
    /// It isn't MessagePack, or an item has the wrong type.
    pub fn decode(frame: &'a [u8]) -> Result<AppMessage<'a>, DecodeError> {
        let mut input = Unpack::new(frame);
        input.array().and_then(|left| Items { input, left }.message()).map_err(|error| match error {
            UnpackError::Bad(what) => DecodeError::BadMsgpack { what },
            UnpackError::TooDeep => DecodeError::TooDeep { limit: DEPTH_MAX },
        })
    }
}

type Read<T> = Result<T, UnpackError>;

#[derive(Default)]
struct Extensions {
    ttl_secs: Option<u64>,
    has_filter: bool,
}

/// The remaining items of a message's array.
struct Items<'a> {
    input: Unpack<'a>,
    left: usize,
}

impl<'a> Items<'a> {
    fn message(&mut self) -> Read<AppMessage<'a>> {
        let kind = self.number()?;
        Ok(match kind {
            1 => AppMessage::Handshake {
                version: self.number()?,
                is_weak: self.optional_number()? == Some(WEAK),
            },
            3 => {
                let pairs = (0..self.left / 2).map(|_| Ok((self.text()?, self.text()?)));
                AppMessage::Ping(pairs.collect::<Read<_>>()?)
            }
            5 => AppMessage::CloseConnection {
                connection: self.text()?,
                error: self.optional_text()?.filter(|error| !error.is_empty()),
            },
            6 => AppMessage::Data { connection: self.text()?, payload: self.binary()? },
            7..=10 | 13 | 14 => self.send(kind)?,
            11 | 12 | 18 | 19 => AppMessage::Membership {
                connection: self.text()?,
                group: self.optional_text()?,
                is_join: matches!(kind, 11 | 18),
                ack: if kind >= 18 { Some(self.number()?) } else { None },
            },
            16 | 17 | 26 | 27 => AppMessage::UserMembership {
                user: self.text()?,
                group: self.optional_text()?,
                is_join: matches!(kind, 16 | 26),
                ack: if kind >= 26 { Some(self.number()?) } else { None },
                ttl_secs: self.extensions()?.ttl_secs,
            },
            21 => AppMessage::Check {
                check: Check::UserInGroup(self.text()?, self.text()?),
                ack: self.number()?,
            },
            23 => AppMessage::Check { check: Check::Group(self.text()?), ack: self.number()? },
            24 => AppMessage::Check { check: Check::Connection(self.text()?), ack: self.number()? },
            25 => AppMessage::Check { check: Check::User(self.text()?), ack: self.number()? },
            28 => AppMessage::AccessKeyRequest,
            30..=33 => self.close(kind)?,
            34 => AppMessage::Invoke { id: self.result_id()?, payloads: self.payloads()? },
            35 => AppMessage::Completion {
                id: self.result_id()?,
                protocol: self.text()?,
                payload: self.binary()?,
            },
            36 => AppMessage::Failure { id: self.result_id()?, error: self.text()? },
            40 => self.list_group()?,
            41 | 42 => {
                let before_ack = if kind == 41 { 3 } else { 1 };
                for _ in 0..before_ack {
                    self.raw()?;
                }
                AppMessage::ClaimsRequest { ack: self.number()? }
            }
            _ => AppMessage::Ignored,
        })
    }

    fn send(&mut self, kind: i64) -> Read<AppMessage<'a>> {
        let recipients = match kind {
            7 => Recipients::Connections(self.texts()?),
            8 => Recipients::Users(vec![self.text()?]),
            9 => Recipients::Users(self.texts()?),
            13 => Recipients::Groups(vec![self.text()?]),
            14 => Recipients::Groups(self.texts()?),
            _ => Recipients::All,
        };
        let excluded = if matches!(kind, 10 | 13) { self.texts()? } else { Vec::new() };
        let payloads = self.payloads()?;
        let has_filter = self.extensions()?.has_filter;
        let excluded_users = if kind == 13 { self.texts()? } else { Vec::new() };
        Ok(AppMessage::Send { to: Selection { recipients, excluded, excluded_users }, payloads, has_filter })
    }

    fn close(&mut self, kind: i64) -> Read<AppMessage<'a>> {
        let recipients = match kind {
            30 => Recipients::Connections(vec![self.text()?]),
            32 => Recipients::Users(vec![self.text()?]),
            33 => Recipients::Groups(vec![self.text()?]),
            _ => Recipients::All,
        };
        let reason = self.optional_text()?;
        let ack = self.number()?;
        let excluded = if kind == 30 { Vec::new() } else { self.texts()? };
        Ok(AppMessage::Close {
            to: Selection { recipients, excluded, excluded_users: Vec::new() },
            reason,
            ack,
        })
    }

    fn list_group(&mut self) -> Read<AppMessage<'a>> {
        self.extensions()?;
        let group = self.text()?;
        let ack = self.number()?;
        let top = self.optional_number()?;
        let continuation = self.optional_text()?;
        let limit = top.into_iter().chain(self.optional_number()?).min();
        Ok(AppMessage::ListGroup { group, ack, limit, continuation })
    }

    fn result_id(&mut self) -> Read<ResultId<'a>> {
        Ok(ResultId { invocation: self.text()?, connection: self.text()?, server: self.text()? })
    }

    fn token(&mut self) -> Read<Token<'a>> {
        let Some(left) = self.left.checked_sub(1) else { return Ok(Token::Nil) };
        self.left = left;
        self.input.token()
    }

    fn raw(&mut self) -> Read<&'a [u8]> {
        self.left = self.left.checked_sub(1).ok_or(UnpackError::Bad("more items"))?;
        self.input.value(DEPTH_MAX)
    }

    fn optional_number(&mut self) -> Read<Option<i64>> {
        match self.token()? {
            Token::Nil => Ok(None),
            Token::Int(number) => Ok(Some(number)),
            Token::Uint(number) => {
                i64::try_from(number).map(Some).map_err(|_| UnpackError::Bad("a smaller number"))
            }
            _ => Err(UnpackError::Bad("a number")),
        }
    }

    fn number(&mut self) -> Read<i64> {
        self.optional_number()?.ok_or(UnpackError::Bad("a number"))
    }

    fn optional_text(&mut self) -> Read<Option<&'a str>> {
        match self.token()? {
            Token::Nil => Ok(None),
            Token::Str(text) => Ok(Some(text)),
            _ => Err(UnpackError::Bad("a string")),
        }
    }

    fn text(&mut self) -> Read<&'a str> {
        Ok(self.optional_text()?.unwrap_or_default())
    }

    /// An app can pass null as an ID, which matches no client.
    fn texts(&mut self) -> Read<Vec<&'a str>> {
        match self.token()? {
            Token::Nil => Ok(Vec::new()),
            Token::Array(count) => (0..count).filter_map(|_| self.input.str_or_nil().transpose()).collect(),
            _ => Err(UnpackError::Bad("an array")),
        }
    }

    fn binary(&mut self) -> Read<&'a [u8]> {
        bytes_of(self.token()?)
    }

    fn payloads(&mut self) -> Read<Payloads<'a>> {
        let packed = self.raw()?;
        let mut map = Unpack::new(packed);
        let Token::Map(count @ 0..=PROTOCOLS_MAX) = map.token()? else {
            return Err(UnpackError::Bad("a short map of payloads"));
        };
        let by_protocol =
            (0..count).map(|_| Ok((map.str()?, bytes_of(map.token()?)?))).collect::<Read<_>>()?;
        Ok(Payloads { by_protocol, packed })
    }

    fn extensions(&mut self) -> Read<Extensions> {
        let count = match self.token()? {
            Token::Nil => 0,
            Token::Map(count) => count,
            _ => return Err(UnpackError::Bad("a map of extensions")),
        };
        let mut found = Extensions::default();
        for _ in 0..count {
            let key = self.input.uint()?;
            match (key, Unpack::new(self.input.value(DEPTH_MAX)?).token()?) {
                (TTL, Token::Uint(secs)) => found.ttl_secs = Some(secs),
                (FILTER, Token::Str(filter)) => found.has_filter = !filter.is_empty(),
                _ => {}
            }
        }
        Ok(found)
    }
}

fn bytes_of(token: Token<'_>) -> Read<&[u8]> {
    match token {
        Token::Nil => Ok(&[]),
        Token::Bin(bytes) => Ok(bytes),
        _ => Err(UnpackError::Bad("bytes")),
    }
}
