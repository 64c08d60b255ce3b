//! One parser for each kind of value that people and other programs write as text.
//!
//! Flags, node options, the hub file, REST routes and function apps all call these parsers, so a spelling means the
//! same everywhere. So do routes, alarm rules and history, for the times and numbers in messages.
//! `docs/reference/node-options.md` lists the spellings, and the tests of those entry points share `spellings.json`.
//!
//! Invariants:
//! 1. A spelling never changes its meaning. A spelling that has two meanings is refused.
//! 2. No parser reads a clock or panics.
//!
//! Not here: the allowed range of a value, which its user checks, and HTTP query strings.
#![deny(missing_docs)]

mod boolean;
pub mod connection_string;
mod decimal;
mod error;
mod log_level;
mod quantity;
mod retry_after;
pub mod time;
mod time_span;

pub use boolean::parse_bool;
pub use decimal::{Decimal, parse_float, parse_integer};
pub use error::InvalidValue;
pub use log_level::{LogLevel, parse_log_level, tracing_filter};
pub use quantity::{Unit, parse_duration, parse_size, parse_timeout};
pub use retry_after::parse_retry_after;
pub use time::{parse_dotnet_time, parse_time, parse_time_saturating};
pub use time_span::{parse_signed_time_span, parse_time_span};
