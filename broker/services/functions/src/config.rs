//! Parsers for an app's configuration: the bindings of its functions, `host.json`, schedules and routes.
//!
//! Not here: I/O.

pub(crate) mod blob_pattern;
pub(crate) mod expression;
pub(crate) mod external_binding;
pub(crate) mod host_json;
pub(crate) mod host_overrides;
pub(crate) mod invalid_values;
pub(crate) mod ncrontab;
pub(crate) mod retry;
pub(crate) mod route;
pub(crate) mod spec;
