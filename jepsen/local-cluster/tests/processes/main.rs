//! Tests with real processes: `cargo build -p fleetline` first, or name a binary in `FLEETLINE_BIN`.
#![allow(clippy::unwrap_used)]

mod account;
mod after_restore;
mod audit;
mod backup;
mod backup_model;
mod damage;
mod examples;
mod folder;
mod full_disk;
mod health;
mod hub_file;
mod kill;
mod leaders;
mod leaving;
mod logins;
mod named_streams;
mod one_address;
mod operations;
mod partition_end;
mod point_in_time;
mod recovery;
mod replication_factor;
mod restart;
mod revocation;
mod rumqttc;
mod scaling;
mod settings;
mod slow_links;
mod spare_state;
mod succession;
mod together;
mod topic_partitions;
mod trust;
mod upgrade;
