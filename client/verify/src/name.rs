//! The names of a run's objects, such as `fleetline-verify-1799053200-9f3c51d27a04`.
//!
//! A name has the time of the run's start, random digits and a checksum. The checksum keeps a name that a user has chosen
//! from being taken for a leftover.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fleetline_checker::hash_bytes;

use crate::event::{DEVICES, TWINS};

const PREFIX: &str = "fleetline-verify-";
/// The consumer group on a run's stream.
pub const GROUP: &str = "fleetline-verify";

/// The name of a run, which is also that of its stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunName {
    /// Seconds since 1970.
    started: u32,
    random: u32,
}

impl RunName {
    pub fn generate() -> RunName {
        let started = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        RunName { started: started.as_secs() as u32, random: rand::random() }
    }

    /// `None` unless a run has generated this name.
    pub fn parse(text: &str) -> Option<RunName> {
        let (started, digits) = text.strip_prefix(PREFIX)?.split_once('-')?;
        let name = RunName {
            started: started.parse().ok()?,
            random: u32::from_str_radix(digits.get(..8)?, 16).ok()?,
        };
        (name.to_string() == text).then_some(name)
    }

    pub fn started(self) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(self.started.into())
    }

    /// The ID of a device that sends telemetry.
    pub fn device(self, index: u8) -> String {
        format!("{self}-device-{index}")
    }

    /// The ID of a device whose twin is changed.
    pub fn twin(self, index: u8) -> String {
        format!("{self}-twin-{index}")
    }

    pub fn all_devices(self) -> impl Iterator<Item = String> {
        (0..DEVICES).map(move |index| self.device(index)).chain((0..TWINS).map(move |index| self.twin(index)))
    }
}

impl fmt::Display for RunName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = format!("{PREFIX}{}-{:08x}", self.started, self.random);
        write!(f, "{text}{:04x}", hash_bytes(text.as_bytes()) as u16)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_generated_names_are_recognized() {
        let name = RunName::generate();
        assert_eq!(RunName::parse(&name.to_string()), Some(name));
        for other in
            ["fleetline-verify", "fleetline-verify-1-é2345678é", "fleetline-verify-1799053200-9f3c51d27a04"]
        {
            assert_eq!(RunName::parse(other), None, "{other}");
        }
        assert_eq!(RunName::parse(&format!("{name}-copy")), None);
    }
}
