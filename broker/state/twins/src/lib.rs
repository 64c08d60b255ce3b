//! Twin documents: limits, merge, metadata, size, and conditions over them.
//!
//! A twin has three documents: tags (the service writes and reads them), desired (the service writes, the device
//! reads) and reported (the device writes, the service reads). The front ends call [`parse_patch`] before they
//! propose a change. `broker/state/devices` calls [`Section::merge`] and related methods inside `apply`. Device
//! queries call [`query::Statement::parse`].
//!
//! Invariants:
//! 1. Everything is a function of its arguments: no clock, no randomness, no input or output. The
//!    time of a change comes in with the command, so every replica computes the same bytes.
//! 2. A refused change leaves the document as it was.
//! 3. Recursion depth is always checked first: text is limited by [`TEXT_DEPTH_MAX`] before it is parsed, and queries
//!    by [`query::NESTING_MAX`].
//!
//! Not here: etags, identities, who may change what, sending changes to devices, and the state rows.
#![deny(missing_docs)]

mod document_size;
mod error;
mod merge;
mod metadata;
mod parse;
mod removals;
mod section;
mod tags;
#[cfg(test)]
mod testing;

pub use document_size::{DocumentLimits, INTEGER_MAX, INTEGER_MIN, counted_size};
pub use error::TwinError;
pub use fleetline_query as query;
pub use fleetline_types::utc::format_time;
pub use metadata::Metadata;
pub use parse::{TEXT_DEPTH_MAX, check_patch, parse_object, parse_patch};
pub use removals::{PropertyNames, add_removals};
pub use section::{SECTION_BYTES_MAX, Section};
pub use tags::{merge_tags, replace_tags};
