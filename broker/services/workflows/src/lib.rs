//! The workflows service: it runs Logic Apps definitions and Durable Functions on the leaders of partitions.
//!
//! | Module | Job |
//! |---|---|
//! | `apps` | Stores and loads deployed apps, and signs their URLs |
//! | `engine` | Starts runs, computes their turns and commits them |
//! | `calls`, `connections` | Performs what a step does outside its run |
//! | `durable` | Runs the orchestrations of Durable Functions on the engine |
//! | `rest` | Serves the management API, request triggers and callbacks |
//! | `trigger_state` | What the partitions store about triggers |
//!
//! Not here: the language (`protocol/workflow`), and the stored rows of runs (`broker/state/runs`).
#![deny(missing_docs)]

mod apps;
mod calls;
mod connections;
mod durable;
mod engine;
mod rest;
mod service;
mod trigger_state;

pub use apps::{APP_SETTING_PREFIX, DOCUMENTS, Origin};
pub use service::{Workflows, WorkflowsOptions};
