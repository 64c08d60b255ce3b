//! An empty crate whose manifest enables every dependency feature that the workspace uses.
//!
//! Cargo chooses the features of a dependency from the packages that a command selects. Two selections would compile the
//! same dependency twice, and every crate above it. `.ci/cargo` adds this package to each selection, so all builds share
//! their crates. The package has no test or program, so its own dependencies are only resolved, and never compiled.
//!
//! `.ci/check-features` fails when a feature is missing here.
