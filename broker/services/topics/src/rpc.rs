//! The numbers of this service's calls between nodes. Each call is defined next to its request type, and `service`
//! registers the handlers.
//!
//! Invariant: a number is never reused, and 19 is retired. The call `INCARNATION` has no number.

use fleetline_runtime::Codec;
use fleetline_runtime::rpc::{Method, ServiceId};

/// The first byte of a call.
#[derive(Clone, Copy)]
pub(crate) enum CallNumber {
    SharedSubscription = 1,
    ClientChanged = 2,
    ClosedConnections = 3,
    Counters = 4,
    ForwardQos0 = 5,
    HandOver = 6,
    SlowClients = 7,
    LastRefusal = 8,
    Disconnect = 16,
    SessionOwners = 17,
    RequestSweep = 18,
    RuleChange = 24,
}

impl CallNumber {
    /// The call with this number.
    pub(crate) const fn method<Q, R>(self, request: Codec<Q>, response: Codec<R>) -> Method<Q, R> {
        Method::new(ServiceId::TOPICS, self as u8, request, response)
    }
}

/// A list of numbers, each as eight little-endian bytes.
pub(crate) const NUMBERS: Codec<Vec<u64>> = Codec::new(
    |numbers| numbers.iter().flat_map(|number| number.to_le_bytes()).collect(),
    |bytes| Ok(bytes.as_chunks::<8>().0.iter().map(|number| u64::from_le_bytes(*number)).collect()),
);
