//! The time in a log entry of the control group, at which a point-in-time restore cuts the log.
//!
//! ```text
//! version u8 = 2 | milliseconds since 1970, varint | the head of the command, which has version 1
//! ```
//!
//! The proposing node adds the time, and applying an entry ignores it. Entries that were written below feature level 4 have none.

use bytes::Bytes;
use fleetline_codec::{DecodeError, Reader, Writer};
use fleetline_types::TimestampMs;

const VERSION: u8 = 2;

/// Adds the time to the head of an entry.
pub fn add(head: &[u8], time: TimestampMs) -> Bytes {
    let mut out = vec![VERSION];
    Writer::new(&mut out).varint(time.0);
    out.extend_from_slice(head);
    out.into()
}

/// The time of an entry, if it has one, and the head of its command.
///
/// # Errors
/// If the time is cut off or too large.
pub fn split(head: &[u8]) -> Result<(Option<TimestampMs>, &[u8]), DecodeError> {
    let [VERSION, rest @ ..] = head else { return Ok((None, head)) };
    let mut reader = Reader::new(rest);
    let time = TimestampMs(reader.varint("time of the entry")?);
    Ok((Some(time), reader.rest()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ControlCommand, HUB_SETTING_BYTES_MAX};

    #[test]
    fn stored_form() {
        let head = ControlCommand::RaiseFeatureLevel { to: 5 }.encode();
        let timed = add(&head, TimestampMs(300));
        assert_eq!(timed[..], [2, 0xac, 0x02, 1, 8, 5]);
        assert_eq!(split(&timed).unwrap(), (Some(TimestampMs(300)), &head[..]));
        assert_eq!(split(&head).unwrap(), (None, &head[..]));
        assert!(split(&timed[..2]).is_err());
    }

    #[test]
    fn the_time_does_not_change_the_command() {
        for bytes in [1, HUB_SETTING_BYTES_MAX + 1] {
            let value = vec![7; bytes].into();
            let put = ControlCommand::PutHubSetting { name: "a".into(), value, expected_version: 3 };
            let (head, body) = put.encode_entry();
            assert_eq!(ControlCommand::decode_entry(&add(&head, TimestampMs(9)), &body).unwrap(), put);
        }
    }
}
