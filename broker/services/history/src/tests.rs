//! Tests of the service on the in-memory hub and disk, with tokio's paused clock. They run the indexer's rounds themselves.

mod format;
mod index;
mod kit;
mod readings;
mod rest;
