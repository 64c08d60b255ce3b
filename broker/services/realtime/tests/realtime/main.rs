//! The SignalR service over pipes in memory: clients, backends, nodes.

mod app_server;
mod bridges;
mod client;
mod default_mode;
mod events;
mod nodes;
mod polling;
mod rest;
mod resuming;
mod revocation;
mod sockets;
mod taught;
mod web;
mod world;
