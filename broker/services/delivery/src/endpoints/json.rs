//! The JSON forms of a message's system properties and body, as tables and files store them.

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use fleetline_routes::Output;
use serde::{Serialize, Serializer};

/// The system properties as an object.
pub(super) struct SystemProperties<'a>(pub(super) &'a Output);

impl Serialize for SystemProperties<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.system())
    }
}

/// The body itself if it is JSON, and otherwise a string with its base64 encoding.
pub(super) struct Body<'a>(pub(super) &'a Output);

impl Serialize for Body<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0.json_body() {
            Some(json) => json.serialize(serializer),
            None => serializer.collect_str(&Base64Display::new(&self.0.body()[..], &STANDARD)),
        }
    }
}
