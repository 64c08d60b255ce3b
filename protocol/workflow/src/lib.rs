//! Reads, checks and interprets Logic Apps workflow definitions.
//!
//! [`project::read`] finds the workflows in an app's files, and [`check()`] compiles each into a [`Plan`] and its
//! [`Trigger`]s. A [`Run`] advances in turns. Each turn returns events for the run's journal and the [`Call`]s to make.
//! The journal is the only state: [`Run::fold`] restores a run from it, and [`history()`] presents it to users.
//!
//! Not here: I/O, clocks and random numbers. They come from a [`Host`], which is the hub's engine or [`mock`].

mod call;
mod catalog;
mod check;
pub mod connectors;
mod hide_errors;
mod history;
mod host;
mod journal;
pub mod limits;
pub mod mock;
mod plan;
pub mod project;
pub mod recurrence;
mod redact_credentials;
mod retry;
mod run;
mod schema;
mod step;
mod trigger;

pub use call::{Call, CallId, MAIL_PROGRESS, Outcome, Purpose, Target};
pub use catalog::catalog;
pub use check::{Bindings, Checked, Workflow, check};
pub use history::{Attempt, History, Repetition, StepView, history};
pub use host::{Host, Secrets};
pub use journal::{Damaged, Firing, TriggerResult};
pub use plan::Plan;
pub use run::{Input, Run, Turn};
pub use step::{Failure, Status, StepId};
pub use trigger::{Concurrency, RequestTrigger, Trigger, TriggerKind};

#[cfg(test)]
extern crate self as fleetline_workflow;
#[cfg(test)]
#[path = "../tests/workflow/main.rs"]
mod integration;
