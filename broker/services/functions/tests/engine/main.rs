//! The engine of function apps against a cluster in memory: real state machines, fake workers.
#![allow(clippy::unwrap_used)]

mod apps;
mod checkpoints;
mod dead_letters;
mod deployments;
mod external;
mod fakes;
mod flapping;
mod former_rules;
mod full_budget;
mod generations;
mod groups;
mod http;
mod instances;
mod lag;
mod losses;
mod named_streams;
mod node_log;
mod outages;
mod races;
mod rejected_outputs;
mod reservations;
mod scaling;
mod services;
mod stream;
mod timers;
mod waiting_checkpoints;
mod workflow_api;
mod world;
