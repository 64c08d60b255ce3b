//! The data that goes into and comes out of a function: records, input bindings, output bindings and keyed state.

pub(crate) mod caller;
pub(crate) mod dotnet;
pub(crate) mod external_inputs;
pub(crate) mod external_writes;
pub(crate) mod hub_outputs;
pub(crate) mod inputs;
pub(crate) mod keyed_state;
pub(crate) mod outputs;
pub(crate) mod record_metadata;
pub(crate) mod records;
pub(crate) mod service_bus;
