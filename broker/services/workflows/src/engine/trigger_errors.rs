//! The recent errors of a workflow's triggers, which tell an operator whose records have started no run.

use fleetline_expression::time::format_ms;
use prost::Message;
use serde::{Serialize, Serializer};

const RECENT_MAX: usize = 20;
const TEXT_BYTES_MAX: usize = 1024;

/// One error of one source, which may have occurred several times.
#[derive(Clone, PartialEq, Message, Serialize)]
pub(crate) struct TriggerError {
    /// When the newest such record was stored. For an error without a record, when it occurred.
    #[prost(uint64, tag = "1")]
    #[serde(rename = "time", serialize_with = "serialize_time")]
    pub(super) time_ms: u64,
    /// Such as `device boiler-7`. It is empty without a record.
    #[prost(string, tag = "2")]
    pub(super) source: String,
    /// It can quote the record's content.
    #[prost(string, tag = "3")]
    pub(super) message: String,
    #[prost(uint64, tag = "4")]
    pub(super) count: u64,
}

impl TriggerError {
    pub(super) fn new(source: &str, time_ms: u64, message: &str) -> TriggerError {
        let shortened = |text: &str| text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned();
        TriggerError { time_ms, source: shortened(source), message: shortened(message), count: 1 }
    }

    /// The error in one line.
    pub(super) fn summary(&self) -> String {
        let origin = format!("{} at {}", self.source, format_ms(self.time_ms as i64));
        format!("{}: {}", origin.trim_start(), self.message)
    }

    /// Adds the error to a list that has the newest first. A repetition takes no further place, so it displaces no other error.
    pub(super) fn add_to(mut self, recent: &mut Vec<TriggerError>) {
        let is_same = |known: &TriggerError| known.source == self.source && known.message == self.message;
        if let Some(position) = recent.iter().position(is_same) {
            let earlier = recent.remove(position);
            self.count += earlier.count;
            self.time_ms = self.time_ms.max(earlier.time_ms);
        }
        recent.insert(recent.partition_point(|known| known.time_ms > self.time_ms), self);
        recent.truncate(RECENT_MAX);
    }
}

fn serialize_time<S: Serializer>(time_ms: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&format_ms(*time_ms as i64))
}
