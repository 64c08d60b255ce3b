//! The context that every request handler gets.

use std::net::SocketAddr;

use crate::KafkaFront;
use crate::brokers::Listener;
use crate::login::Login;

/// What a handler knows about the sender of a request.
#[derive(Clone, Copy)]
pub(crate) struct Client<'a> {
    pub(crate) front: &'a KafkaFront,
    pub(crate) login: &'a Login,
    pub(crate) listener: Listener,
}

impl Client<'_> {
    pub(crate) fn address(self) -> SocketAddr {
        self.login.address
    }
}
