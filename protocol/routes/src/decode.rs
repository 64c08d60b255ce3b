//! Converts a body in CBOR, gzip or Sparkplug B to JSON text, for a route with `decode`.
//!
//! Invariant: no decoder reads or writes much more than its [`Bounds`] allow, or allocates for a length that a body only claims.
//!
//! Not here: parsing that JSON (`body`), and the payloads of Sparkplug (`sparkplug`).

pub(crate) mod cbor;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use fleetline_gzip::{InflateError, Limits};
use serde::Serialize;

use crate::budget::{Exceeded, Weights};
use crate::setting::Decode;

/// The size of a body, before and after decoding. Only the JSON of a Sparkplug payload can be larger.
pub const BYTES_MAX: usize = 2 << 20;
/// The nesting of CBOR values and of Sparkplug templates.
pub(crate) const DEPTH_MAX: usize = 64;
pub(crate) const INFLATE_LIMITS: Limits = Limits { bytes: BYTES_MAX, blocks: 10_000 };
/// An object counts as this many values, because it reserves room for several members.
const OBJECT_VALUES: usize = 5;

/// The limits of the JSON that a decoder makes.
#[derive(Clone, Copy)]
pub(crate) struct Bounds {
    bytes: usize,
    /// A parsed value takes up to 300 bytes however short its text is.
    values: usize,
}

impl Bounds {
    pub(crate) fn of(format: Decode) -> Bounds {
        match format {
            Decode::Cbor | Decode::Gzip => Bounds { bytes: BYTES_MAX, values: 100_000 },
            // This is enough for 25,000 metrics with long names and a few properties.
            Decode::Sparkplug => Bounds { bytes: 4 * BYTES_MAX, values: 500_000 },
        }
    }

    /// Counts the values of a JSON text before it is parsed.
    pub(crate) fn check_values(self, json: &[u8]) -> Result<(), DecodeError> {
        let values = 1 + Weights { comma: 1, colon: 0, array: 1, object: OBJECT_VALUES }.sum(json);
        if values > self.values { Err(DecodeError::TooManyValues(self.values)) } else { Ok(()) }
    }
}

/// Why a body can't be decoded. Each text completes a sentence about the body.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("it is not valid {format}: {reason}")]
    Invalid { format: &'static str, reason: String },
    #[error("it has more than {0} bytes before or after decoding")]
    TooLarge(usize),
    #[error("it is nested deeper than {DEPTH_MAX} levels")]
    TooDeep,
    #[error("it has more than {0} values, where an object counts as {OBJECT_VALUES}")]
    TooManyValues(usize),
    #[error(transparent)]
    Inflate(#[from] InflateError),
    #[error(transparent)]
    Budget(#[from] Exceeded),
    #[error("no recorded birth message of its sender has {0}: request a rebirth")]
    NotInBirth(String),
    #[error(
        "a restore or a recovery may have lost its sender's latest birth message, so {0} is unknown: request a rebirth"
    )]
    BirthOutdated(String),
}

impl DecodeError {
    pub(crate) fn invalid(format: &'static str, reason: impl ToString) -> DecodeError {
        DecodeError::Invalid { format, reason: reason.to_string() }
    }
}

pub(crate) fn check_size(bytes: &[u8]) -> Result<(), DecodeError> {
    if bytes.len() > BYTES_MAX { Err(DecodeError::TooLarge(BYTES_MAX)) } else { Ok(()) }
}

pub(crate) fn gunzip(body: &[u8]) -> Result<Vec<u8>, DecodeError> {
    check_size(body)?;
    Ok(fleetline_gzip::gunzip(body, INFLATE_LIMITS)?)
}

/// JSON text that can't grow beyond the limit.
pub(crate) struct JsonWriter {
    text: Vec<u8>,
    bytes_max: usize,
}

impl JsonWriter {
    pub(crate) fn new(format: Decode) -> JsonWriter {
        JsonWriter { text: Vec::new(), bytes_max: Bounds::of(format).bytes }
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        self.text
    }

    fn check_size(&self) -> Result<(), DecodeError> {
        if self.text.len() > self.bytes_max { Err(DecodeError::TooLarge(self.bytes_max)) } else { Ok(()) }
    }

    /// Appends text that is JSON already.
    pub(crate) fn raw(&mut self, text: &str) -> Result<(), DecodeError> {
        self.text.extend_from_slice(text.as_bytes());
        self.check_size()
    }

    /// Appends a comma, unless an array or an object has just begun.
    pub(crate) fn separate(&mut self) -> Result<(), DecodeError> {
        if matches!(self.text.last(), Some(b'[' | b'{')) { Ok(()) } else { self.raw(",") }
    }

    /// Begins a member of an object.
    pub(crate) fn name(&mut self, name: &str) -> Result<(), DecodeError> {
        self.separate()?;
        self.value(name)?;
        self.raw(":")
    }

    pub(crate) fn member(&mut self, name: &str, value: impl Serialize) -> Result<(), DecodeError> {
        self.name(name)?;
        self.value(value)
    }

    pub(crate) fn value(&mut self, value: impl Serialize) -> Result<(), DecodeError> {
        serde_json::to_writer(&mut self.text, &value).map_err(|error| DecodeError::invalid("JSON", error))?;
        self.check_size()
    }

    pub(crate) fn base64(&mut self, bytes: &[u8]) -> Result<(), DecodeError> {
        self.value(STANDARD.encode(bytes))
    }

    /// JSON has no numbers for NaN and infinity. PostgreSQL accepts these strings for its floats.
    pub(crate) fn double(&mut self, number: f64) -> Result<(), DecodeError> {
        if number.is_finite() {
            self.value(number)
        } else if number.is_nan() {
            self.value("NaN")
        } else {
            self.value(if number > 0.0 { "Infinity" } else { "-Infinity" })
        }
    }

    /// Writes the fewest digits that identify a fraction, so that 21.7 doesn't become 21.700000762939453.
    pub(crate) fn float(&mut self, number: f32) -> Result<(), DecodeError> {
        if number.is_finite() && number.fract() != 0.0 {
            self.value(number)
        } else {
            self.double(number.into())
        }
    }
}
