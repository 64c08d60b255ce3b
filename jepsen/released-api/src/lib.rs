//! Uses the released public API, so that this crate stops compiling when a change would break a user's program.
//!
//! Type checking is the whole test: `cargo clippy --workspace` runs it. README.md says what is checked, how to repair a
//! failure, and how to add a release. Exclude `src/generated` from workspace-wide renames.

// Nothing calls the checks, and the compiler may prove that some of their code can't run.
#![allow(dead_code, unreachable_code, unused_imports, unused_variables, unused_must_use)]

// The workspace imports these crates under their directory's name. Users import them under their package name.
extern crate fleetline_amqp_frontend as fleetline_amqp_front;
extern crate fleetline_backup as fleetline_archive;
extern crate fleetline_http_frontend as fleetline_http_front;
extern crate fleetline_hubfile as fleetline_hub_file;
extern crate fleetline_kafka_frontend as fleetline_kafka_front;
extern crate fleetline_listener as fleetline_gateway;
extern crate fleetline_mqtt_frontend as fleetline_mqtt_front;
extern crate fleetline_native_frontend as fleetline_native_front;
extern crate fleetline_pki as fleetline_auth;
extern crate fleetline_realtime_protocol as fleetline_signalr;
extern crate fleetline_topics_service as fleetline_topics_tier;

mod handwritten;
#[macro_use]
mod support;

#[rustfmt::skip]
#[allow(clippy::all, deprecated, irrefutable_let_patterns, non_snake_case, path_statements, unused_parens)]
mod generated;
