//! The limits of the AMQP front end, with their defaults and reasons.

use std::time::Duration;

use fleetline_amqp::Limits;
use fleetline_hub::session::CommandCursor;

/// The limits of the AMQP front end. They apply per connection unless stated otherwise.
#[derive(Clone, Debug)]
pub struct AmqpLimits {
    /// Bounds of the protocol.
    pub engine: Limits,
    /// Connections of the node at once.
    pub connections_max: usize,
    /// How long a client may take to authenticate.
    pub login_timeout: Duration,
    /// The login timeout once the connection is open. Clients open a connection before they have a device or a link
    /// for it. Azure IoT Hub allows a minute.
    pub token_timeout: Duration,
    /// Tokens. One SDK pools 995 devices, each with its own.
    pub tokens_max: usize,
    /// Devices and modules with a session.
    pub devices_max: usize,
    /// Bytes that wait for a slow reader; beyond them nothing is sent and nothing is read from it.
    pub output_bytes_max: usize,
    /// Telemetry of a link that isn't acknowledged yet: only numbers are kept of it.
    pub telemetry_window: u32,
    /// Twin requests, answers to methods and token requests of a link that wait for their end.
    pub requests_window: u32,
    /// The cloud-to-device messages in flight per service link.
    pub commands_window: u32,
    /// The events in flight per sender link.
    pub events_window: u32,
    /// Commands that a device has and hasn't settled.
    pub deliveries_max: usize,
    /// Receivers of events, or one a partition if there are more; each may hold [`AmqpLimits::read_bytes`].
    pub readers_max: usize,
    /// Bytes read of a partition at a time.
    pub read_bytes: u64,
    /// Links of services: of commands, feedback, file notifications, and senders of events, of which
    /// producers have one a partition; at least as many as there are partitions.
    pub services_max: usize,
    /// Bytes of commands and events that wait for their outcome; beyond them nothing is read. A few of the
    /// largest deliveries.
    pub waiting_bytes_max: usize,
    /// How often a service's link looks for feedback or files.
    pub poll_interval: Duration,
    /// How often a receiver of events looks whether another node's has taken its place.
    pub owner_interval: Duration,
}

impl Default for AmqpLimits {
    fn default() -> AmqpLimits {
        AmqpLimits {
            // One SDK pools 995 devices, and those that settle nothing must not block the others.
            engine: Limits { unsettled_max: 1024 * CommandCursor::WINDOW, ..Limits::default() },
            connections_max: 100_000,
            login_timeout: Duration::from_secs(10),
            token_timeout: Duration::from_secs(60),
            tokens_max: 4096,
            devices_max: 4096,
            output_bytes_max: 512 << 10,
            telemetry_window: 256,
            requests_window: 16,
            commands_window: 32,
            events_window: 64,
            deliveries_max: CommandCursor::WINDOW,
            readers_max: 64,
            read_bytes: 256 << 10,
            services_max: 64,
            waiting_bytes_max: 4 << 20,
            poll_interval: Duration::from_secs(1),
            owner_interval: Duration::from_secs(2),
        }
    }
}
