//! The triggers of functions: records of the stream, timers, queues, blobs, SignalR clients and orchestrations.
//!
//! HTTP and Event Grid triggers are in `http`.

pub(crate) mod blob;
pub(crate) mod direct;
pub(crate) mod durable;
pub(crate) mod events;
mod invocation;
pub(crate) mod queue;
pub(crate) mod signalr;
pub(crate) mod stream;
pub(crate) mod timer;

use crate::app::App;
use crate::bindings::caller::Caller;
use crate::bindings::dotnet;
use crate::bindings::records::{self, Origin, StreamRecord, TriggerData};
use crate::config::spec::{FunctionSpec, StreamTrigger};

/// A function of an app, as its bindings need it.
fn caller<'a>(app: &'a App, spec: &'a FunctionSpec) -> Caller<'a> {
    let is_dotnet = app.kind.starts_with(dotnet::KIND_PREFIX);
    Caller {
        core: &app.core,
        app: &app.name,
        keys: &app.keys,
        spec,
        is_dotnet,
        queue_encoding: app.host.queues.encoding,
        origin: None,
    }
}

/// Records in the form in which a function takes them: all of them, or one.
pub(crate) fn record_data(
    app: &App,
    spec: &FunctionSpec,
    trigger: &StreamTrigger,
    origin: &Origin,
    records: &[StreamRecord],
) -> TriggerData {
    let caller = caller(app, spec);
    if spec.metadata.bindings.iter().any(|binding| caller.defers(binding) && binding.is("eventHubTrigger")) {
        return records::amqp(trigger, &spec.parameter, origin, records);
    }
    let events = app.takes_events().then(|| records::events(trigger, origin, records)).flatten();
    events.unwrap_or_else(|| match records {
        [record] if !trigger.many => records::one(trigger, origin, record),
        records => records::many(trigger, origin, records),
    })
}
