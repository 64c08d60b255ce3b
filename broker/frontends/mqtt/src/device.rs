//! Connections of IoT Hub devices.
//!
//! `login` opens the session at the leader. Then `connection` moves the bytes, `session` decides what packets mean, and
//! `telemetry` turns messages into records. A connection has at most one request to its leader in flight. Further requests
//! wait in a limited queue, and when that is full, the socket isn't read.
//!
//! Deliberately not met: the packet IDs of messages to a device don't outlive its connection, so a message that is sent again
//! after a reconnect has a new ID and no DUP flag (`[MQTT-4.4.0-1]`). Devices have neither retained messages nor QoS 2, as
//! with Azure IoT Hub.

pub(crate) mod connection;
pub(crate) mod login;
mod session;
mod session_end;
mod subscriptions;
mod telemetry;
