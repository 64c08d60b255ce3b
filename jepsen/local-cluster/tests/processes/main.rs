//! Tests with real processes: `cargo build -p fleetline` first, or name a binary in `FLEETLINE_BIN`.
#![allow(clippy::unwrap_used)]

mod account;
mod after_restore;
mod backup;
mod backup_model;
mod damage;
mod examples;
mod folder;
mod hub_file;
mod kill;
mod leaving;
mod logins;
mod named_streams;
mod one_address;
mod operations;
mod partition_end;
mod recovery;
mod restart;
mod rumqttc;
mod scaling;
mod settings;
mod slow_links;
mod succession;
mod together;
mod topic_partitions;
mod trust;
mod upgrade;
