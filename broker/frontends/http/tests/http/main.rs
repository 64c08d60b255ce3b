//! The HTTPS front over raw HTTP text, against a hub whose partitions apply commands for real.
#![allow(clippy::unwrap_used)]

mod access_changes;
mod audit;
mod client;
mod deletions;
mod device_scopes;
mod digital_twins;
mod events;
mod gated_store;
mod hostile;
mod hub_file;
mod hub_file_start;
mod late_bodies;
mod manual;
mod messages;
mod methods;
mod mounts;
mod people;
mod queries;
mod registry;
mod rest_api;
mod restricted_changes;
mod restrictions;
mod sdks;
mod settings;
mod settings_lease;
mod stolen_keys;
mod streams;
mod twins;
mod upload_bounds;
mod uploads;
mod uploads_in_bucket;
mod uploads_in_cluster;
mod uploads_with_stalls;
mod websocket;
mod world;
