//! Uses the public API of every release, so that this crate stops compiling when a change would break a user's program.
//!
//! Type checking is the whole test: `cargo clippy --workspace` runs it. README.md says what is checked, how to repair a
//! failure, and how to add a release. Exclude `src/generated` from workspace-wide renames.

// Nothing calls the checks, and the compiler may prove that some of their code can't run.
#![allow(dead_code, unreachable_code, unused_imports, unused_variables, unused_must_use)]

#[macro_use]
mod support;

#[rustfmt::skip]
#[allow(clippy::all, deprecated, irrefutable_let_patterns, non_snake_case, path_statements, unused_parens)]
mod generated;
