//! The JSON forms of a message's system properties and body, as tables and files store them.

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use fleetline_routes::Output;
use serde::{Serialize, Serializer};
use serde_json::value::RawValue;

/// The system properties as an object.
pub(super) struct SystemProperties<'a>(pub(super) &'a Output);

impl Serialize for SystemProperties<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.system())
    }
}

/// The body itself if it is JSON, and otherwise a string with its base64 encoding.
pub(super) enum Body<'a> {
    Json(&'a RawValue),
    Base64(&'a [u8]),
}

impl<'a> Body<'a> {
    pub(super) fn of(output: &'a Output) -> Body<'a> {
        output.json_body().map_or_else(|| Body::Base64(&output.body()[..]), Body::Json)
    }

    /// The mark that tells an encoded body from a JSON string. Store it next to the body.
    pub(super) fn encoding(&self) -> Option<&'static str> {
        matches!(self, Body::Base64(_)).then_some("base64")
    }
}

impl Serialize for Body<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Body::Json(json) => json.serialize(serializer),
            Body::Base64(bytes) => serializer.collect_str(&Base64Display::new(bytes, &STANDARD)),
        }
    }
}
