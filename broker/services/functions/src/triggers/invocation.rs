//! The steps of an invocation that all triggers share: reading the inputs, running the function and placing its effects.

use std::sync::Arc;

use fleetline_bindings::outputs::Effect;
use fleetline_bindings::placement::{Cause, Placed};
use fleetline_settings::definitions::cloud_to_device::CLOUD_TO_DEVICE;
use fleetline_settings::definitions::event_hubs::EVENT_HUBS;
use fleetline_types::PartitionId;
use fleetline_worker::{Invocation, Outcome};

use crate::app::{App, CallError, InvokeOptions};
use crate::bindings::caller::Caller;
use crate::bindings::dotnet;
use crate::bindings::inputs::{self, InputError};
use crate::bindings::outputs::{Produced, produced};
use crate::config::expression::{Fields, Scope};

/// What the binding expressions of the invocation `id` can name. The same ID and salt give the same GUIDs.
pub(super) fn scope(caller: Caller<'_>, id: &str, salt: u64, metadata: Fields, body: Fields) -> Scope {
    Scope {
        metadata,
        body,
        now_ms: caller.core.now_ms(),
        seed: crate::ids::number_of(id.as_bytes()),
        salt,
        function: caller.spec.name.clone(),
    }
}

/// Reads the function's inputs, runs it once and reads its outputs. The first input of `invocation` is the trigger's value.
pub(super) async fn run(
    app: &Arc<App>,
    caller: Caller<'_>,
    scope: &Scope,
    mut invocation: Invocation,
    terms: InvokeOptions,
) -> Result<Produced, CallError> {
    let read = inputs::read(caller, scope, &mut invocation.metadata).await;
    let (values, _reservation) = read.map_err(|error| match error {
        InputError::Wrong { .. } => CallError::failed(error.to_string()),
        InputError::Passing { .. } => CallError::NotRun(error.to_string()),
    })?;
    invocation.inputs.splice(1..1, values);
    let mut result = app.invoke(caller.spec, invocation, terms).await?;
    if caller.is_dotnet {
        dotnet::respell_outputs(caller.spec, &mut result);
    }
    match result.outcome {
        Outcome::Success => produced(caller.spec, scope, result).map_err(CallError::failed),
        Outcome::Failure(error) => Err(CallError::Failed(error)),
        Outcome::Cancelled => Err(CallError::NotRun("the worker cancelled it".to_owned())),
    }
}

/// Decides where the effects of an invocation go. `partition` holds its records, if it comes from a stream.
pub(super) fn place(
    app: &App,
    function: &str,
    invocation: &str,
    device: Option<&str>,
    partition: Option<PartitionId>,
    effects: Vec<Effect>,
) -> Result<Placed, CallError> {
    let (core, hub, streams) = (&app.core, app.core.hub_name(), app.current_streams());
    let cause = Cause {
        partitions: core.devices.partitions(),
        key_hash: core.devices.settings().get(&EVENT_HUBS).partition_key_hash,
        own: partition.filter(|partition| partition.is_of_devices()),
        streams: &streams,
        spread: partition.map_or_else(|| core.random_number() as u32, |partition| partition.index()),
        app: &app.name,
        function,
        invocation,
        device,
        hub: &hub,
        now_ms: core.now_ms(),
        ttl_seconds_max: core.devices.settings().get(&CLOUD_TO_DEVICE).max_ttl_seconds,
    };
    cause.place(effects).map_err(|error| CallError::failed(error.to_string()))
}
