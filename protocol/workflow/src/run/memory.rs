//! Estimates the memory that parsed values need in addition to their text. A small object takes forty times its JSON.

use fleetline_expression::Value;

use crate::journal::Event;

/// The reference counts and the header of a string, an array and an object.
const STRING_BYTES: usize = 16;
const ARRAY_BYTES: usize = 48;
const OBJECT_BYTES: usize = 96;
/// A property's key, hash and value. An object allocates at least three.
const PROPERTY_BYTES: usize = 80;

pub(super) fn structure_bytes(event: &Event) -> usize {
    match event {
        Event::Triggered(origin) => of_value(&origin.firing.outputs),
        Event::Began { inputs: value, .. }
        | Event::Retry { progress: value, .. }
        | Event::Tracked(_, value) => of_value(value),
        Event::Poll { items, .. } => of_items(items),
        Event::Ended(_, ending) | Event::Finished(ending) => {
            of_value(&ending.inputs) + of_value(&ending.outputs)
        }
        Event::Time(_)
        | Event::Iteration { .. }
        | Event::Sent(_)
        | Event::Interrupted(_)
        | Event::Subscribed(_) => 0,
    }
}

fn of_items(items: &[Value]) -> usize {
    size_of_val(items) + items.iter().map(of_value).sum::<usize>()
}

fn of_value(value: &Value) -> usize {
    match value {
        Value::String(_) => STRING_BYTES,
        Value::Array(items) => ARRAY_BYTES + of_items(items),
        Value::Object(object) => {
            OBJECT_BYTES + PROPERTY_BYTES * object.len().max(3) + object.values().map(of_value).sum::<usize>()
        }
        _ => 0,
    }
}
