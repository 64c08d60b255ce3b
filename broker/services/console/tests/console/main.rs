//! The console on a hub in memory.
#![allow(clippy::unwrap_used)]

mod devices;
mod feed;
mod front;
mod group_offsets;
mod people;
mod records;
mod routes;
mod sign_in;
mod status;
mod world;
