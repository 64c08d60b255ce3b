//! The HTTP API of workflows: Azure's management API (2019-05-01), Fleetline's routes for apps, and the signed URLs.
//!
//! Each route is declared once, below `/workflows`. [`mount`] maps the paths of Azure Resource Manager onto those routes.

mod actions;
mod api;
mod declared;
mod deployment;
mod discards;
mod events;
mod filter;
mod history;
mod inventory;
mod invoke;
mod messages;
mod mount;
mod routes;
mod runs;
#[cfg(test)]
mod tests;
mod triggers;

pub(crate) use api::Api;
