//! The web console: its embedded files, its API and its live feed.
//!
//! A [`Console`] is mounted on a node's HTTP listeners (`fleetline_hub::http::mount::HttpMount`) and serves all paths under
//! `/console`. The page consists of the files in `assets/`. It reads from `/console/api`, and makes most changes through the
//! hub's REST API. Live values come from the SignalR hub `console`, which [`Console::run`] feeds while a page is open.
//!
//! ```text
//! browser ──GET /console/…────────► assets
//!    │     ──/console/api/…, JWT──► access ─► api ─► Hub, DeviceHub (leaders)
//!    │     ──/console/api/negotiate► Live::negotiate ─► URL and token of the SignalR hub
//!    └◄─── SignalR ◄── Live::publish ◄── feed ◄── Hub::read
//! ```
//!
//! Invariants:
//! 1. Only the assets and the sign-in routes are served without a valid token. A token belongs to a shared access policy
//!    or to a user, and the permissions of that policy or role apply.
//! 2. No answer of `/console/api` contains the key of a policy or a device.
//! 3. Every request and every tick of the feed has [`limits`]. The feed reads nothing while no page is open.
//! 4. Data from devices is never markup. The content security policy allows only the page's own scripts, and they write
//!    only text nodes.
//!
//! Not here: sockets and TLS (`broker/frontends/listener`), fan-out to browsers (`broker/services/realtime`), and functions
//! (`broker/services/functions`). The console uses them through the traits of [`live`].
#![deny(missing_docs)]

mod access;
mod api;
mod assets;
mod console;
mod error;
pub mod limits;
pub mod live;
mod live_feed;
mod reply;
mod routes;
mod sign_in_throttle;

pub use assets::Asset;
pub use console::{Console, ConsoleParts};
pub use live::{Counters, FeedScope, FunctionsView, Live, Machine, Meters, OtherFeeds};
pub use reply::Reply;

#[cfg(test)]
extern crate self as fleetline_console;
#[cfg(test)]
#[path = "../tests/console/main.rs"]
mod integration;
