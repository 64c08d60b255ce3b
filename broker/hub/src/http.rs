//! The HTTP layer that the front end and all services share: one request type, one error type and one dispatcher.

pub mod body;
pub mod dispatch;
mod error;
pub mod lingering_close;
pub mod mount;
pub mod range;
pub mod reply;
mod request;
pub mod reserved_paths;
pub mod rest;
