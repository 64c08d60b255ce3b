//! Evaluates message routes. The delivery service calls this crate for every record that an endpoint reads.
//!
//! ```text
//! setting ──► Rules ──┐
//! record ──► Message ─┴─► Output, … ──► Template
//! ```
//!
//! - [`Rules`] holds the routes and enrichments of one endpoint, and turns a [`Message`] into [`Output`]s.
//! - [`Template`] makes a topic or a measurement name from an output, and [`RequestTemplate`] a webhook's request.
//! - [`Aggregation`] adds up the messages of a [`Window`], for routes that have the field `window`.
//! - [`readings`] turns a message into readings, for alarm rules and history.
//! - [`testing`] answers the route tests of Azure's management API.
//! - [`import`] converts the routing configuration of an Azure IoT Hub.
//!
//! Invariants:
//! 1. The outputs depend only on the rules, the record and the [`Inputs`], so a repeated read gives the same outputs.
//! 2. A message that matches a route without a window always has an output. If the output can't be made, it has a [`defect`](Output::defect).
//! 3. A body is parsed only if an expression reads it, or a route with `decode` matches. The routes of an endpoint share the result,
//!    and several endpoints can share it in a [`SharedMessage`].
//! 4. A selected value of the body keeps its text. If the body can't be read, or a value can't be converted, the output has a defect (P43).
//! 5. Whatever takes a body apart runs within a budget of memory and work (`budget`).
//!
//! Not here: I/O, and the declaration and validation of the setting, which are in `protocol/settings`.
#![deny(missing_docs)]

mod body;
mod budget;
pub mod conditions;
mod decode;
pub mod grid;
pub mod import;
mod message;
mod output;
mod position;
pub mod readings;
mod row;
mod rule;
mod rules;
mod series;
mod sparkplug;
pub mod stamps;
mod stored;
mod template;
pub mod testing;
#[cfg(test)]
mod tests;
mod window;

pub use budget::Threads;
pub use decode::BYTES_MAX as DECODED_BYTES_MAX;
pub use fleetline_query::{JsonText, parse_time_zone};
pub use fleetline_settings::definitions::routing as setting;
pub use message::{Message, Origin};
pub use output::{Output, Scope};
pub use position::Position;
pub use row::Inputs;
pub use rule::groups::{LEFT_OUT, Window};
pub use rules::{Counts, FALLBACK_ROUTE, InvalidRule, RouteCount, Rules, SharedMessage, twin_paths};
pub use sparkplug::Birth;
pub use template::Template;
pub use template::webhook::{RenderedRequest, RequestTemplate};
pub use window::{Aggregation, LOOKBACK_WINDOWS_MAX, Neighbor, WindowCounts, WindowResult};
