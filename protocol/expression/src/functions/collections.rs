//! Functions on arrays and objects. Several of them also accept a string.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use super::{Arguments, Function, MANY, text};
use crate::error::{Result, quoted};
use crate::value::{Object, Value, position};

/// The most elements that `range()` returns.
const RANGE_MAX: usize = 100_000;

const SEQUENCE: &str = "an array or a string";
const COLLECTION: &str = "an array, an object or a string";

pub(super) static FUNCTIONS: &[Function] = &[
    Function::constant_time("length", 1..=1, length),
    Function::constant_time("empty", 1..=1, empty),
    Function::constant_time("first", 1..=1, |a| end(a, <[Value]>::first, |text| text.chars().next())),
    Function::constant_time("last", 1..=1, |a| end(a, <[Value]>::last, |text| text.chars().next_back())),
    Function::new("contains", 2..=2, contains),
    Function::new("take", 2..=2, |a| part(a, 0, a.count(1)?)),
    Function::new("skip", 2..=2, |a| part(a, a.count(1)?, usize::MAX)),
    Function::new("join", 2..=2, join),
    Function::new("union", 1..=MANY, union),
    Function::new("intersection", 1..=MANY, intersection),
    Function::new("reverse", 1..=1, |a| Ok(a.array(0)?.iter().rev().cloned().collect())),
    Function::new("sort", 1..=2, sort),
    Function::new("chunk", 2..=2, chunk),
    Function::new("createArray", 0..=MANY, |a| Ok(a.values.to_vec().into())),
    Function::new("array", 1..=1, |a| Ok(a.values[0].as_array().unwrap_or(a.values).to_vec().into())),
    Function::new("range", 2..=2, range),
    Function::new("addProperty", 3..=3, add_property),
    Function::new("setProperty", 3..=3, set_property),
    Function::new("removeProperty", 2..=2, |a| Ok(without_property(a)?.0.into())),
    Function::new("mergeObjects", 2..=MANY, merge_objects),
];

fn length(a: &mut Arguments<'_>) -> Result<Value> {
    match &a.values[0] {
        Value::Array(items) => Ok(items.len().into()),
        Value::String(string) => a.read_all().map(|()| text::length(string).into()),
        _ => Err(a.wrong_type(0, SEQUENCE)),
    }
}

fn empty(a: &mut Arguments<'_>) -> Result<Value> {
    Ok(Value::Bool(match &a.values[0] {
        Value::Null => true,
        Value::String(string) => string.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(object) => object.is_empty(),
        _ => return Err(a.wrong_type(0, COLLECTION)),
    }))
}

fn end(
    a: &Arguments<'_>,
    element: fn(&[Value]) -> Option<&Value>,
    character: fn(&str) -> Option<char>,
) -> Result<Value> {
    match &a.values[0] {
        Value::Array(items) => Ok(element(items).into()),
        Value::String(string) => Ok(String::from_iter(character(string)).into()),
        _ => Err(a.wrong_type(0, SEQUENCE)),
    }
}

fn contains(a: &mut Arguments<'_>) -> Result<Value> {
    Ok(Value::Bool(match &a.values[0] {
        Value::String(string) => string.contains(a.text(1)?),
        Value::Array(items) => items.iter().any(|item| item.same_content(&a.values[1])),
        Value::Object(object) => position(object, a.text(1)?).is_some(),
        _ => return Err(a.wrong_type(0, COLLECTION)),
    }))
}

fn part(a: &Arguments<'_>, start: usize, count: usize) -> Result<Value> {
    match &a.values[0] {
        Value::Array(items) => Ok(items.iter().skip(start).take(count).cloned().collect()),
        Value::String(string) => Ok(text::part(string, start, count)),
        _ => Err(a.wrong_type(0, SEQUENCE)),
    }
}

fn join(a: &mut Arguments<'_>) -> Result<Value> {
    let (items, separator) = (a.array(0)?, a.text(1)?);
    a.budget.check_room(items.len().saturating_mul(separator.len()))?;
    a.budget.spend(items.len() / 4)?;
    Ok(items.iter().map(Value::to_text).collect::<Vec<_>>().join(separator).into())
}

/// A text that two values share if they have the same content. It keeps set operations from taking quadratic time.
fn set_key(value: &Value) -> String {
    fn canonical(value: &Value) -> Value {
        match value {
            Value::Float(_) | Value::Decimal(_) => {
                value.to_integer().map_or(value.as_f64().into(), Value::Int)
            }
            Value::Array(items) => items.iter().map(canonical).collect(),
            Value::Object(object) => {
                let mut sorted: Object =
                    object.iter().map(|(key, value)| (key.clone(), canonical(value))).collect();
                sorted.sort_keys();
                sorted.into()
            }
            _ => value.clone(),
        }
    }
    canonical(value).to_json()
}

/// An array argument, at the cost of one operation for each element.
fn elements<'a>(a: &mut Arguments<'a>, index: usize) -> Result<&'a [Value]> {
    let items = a.array(index)?;
    a.budget.spend(items.len())?;
    Ok(items)
}

fn union(a: &mut Arguments<'_>) -> Result<Value> {
    if let Some(first) = a.values[0].as_object() {
        let mut all = first.clone();
        for index in 1..a.values.len() {
            all.extend(a.object(index)?.clone());
        }
        return Ok(all.into());
    }
    let (mut all, mut seen) = (Vec::new(), BTreeSet::new());
    for index in 0..a.values.len() {
        all.extend(elements(a, index)?.iter().filter(|item| seen.insert(set_key(item))).cloned());
    }
    Ok(all.into())
}

fn intersection(a: &mut Arguments<'_>) -> Result<Value> {
    if let Some(first) = a.values[0].as_object() {
        let mut common = first.clone();
        for index in 1..a.values.len() {
            let other = a.object(index)?;
            common.retain(|key, value| other.get(key).is_some_and(|other| other.same_content(value)));
        }
        return Ok(common.into());
    }
    let mut common = elements(a, 0)?.to_vec();
    for index in 1..a.values.len() {
        let mut keys: BTreeSet<_> = elements(a, index)?.iter().map(set_key).collect();
        common.retain(|item| keys.remove(&set_key(item)));
    }
    Ok(common.into())
}

fn sort(a: &mut Arguments<'_>) -> Result<Value> {
    let property = a.optional(1, Arguments::text)?;
    let mut keyed = Vec::new();
    for item in elements(a, 0)? {
        let key = match property {
            Some(name) => item
                .get(name)
                .ok_or_else(|| a.error(format!("found an element without the property {}", quoted(name))))?,
            None => item,
        };
        keyed.push((key.clone(), item));
    }
    // Mixed numbers are all compared as floats, because comparing only some of them exactly is not a total order.
    if keyed.iter().any(|(key, _)| matches!(key, Value::Float(_))) {
        keyed.iter_mut().for_each(|(key, _)| *key = key.as_f64().into());
    }
    if keyed
        .iter()
        .any(|(key, _)| key.compare(key).is_none() || key.as_str().is_some() != keyed[0].0.as_str().is_some())
    {
        return Err(a.error("needs values that are all numbers or all strings"));
    }
    keyed.sort_by(|(left, _), (right, _)| left.compare(right).unwrap_or(Ordering::Equal));
    Ok(keyed.into_iter().map(|(_, item)| item.clone()).collect())
}

fn chunk(a: &mut Arguments<'_>) -> Result<Value> {
    let size = a.count(1)?;
    match &a.values[0] {
        _ if size == 0 => Err(a.error("needs a length of 1 or more")),
        Value::Array(items) => {
            a.budget.allocate(items.len() * size_of::<Value>())?;
            Ok(items.chunks(size).map(|chunk| Value::from(chunk.to_vec())).collect())
        }
        Value::String(string) => {
            a.budget.allocate(string.len())?;
            a.budget.check_room(string.len() / size * size_of::<Value>())?;
            let units: Vec<u16> = string.encode_utf16().collect();
            Ok(units.chunks(size).map(|chunk| Value::from(String::from_utf16_lossy(chunk))).collect())
        }
        _ => Err(a.wrong_type(0, SEQUENCE)),
    }
}

fn range(a: &mut Arguments<'_>) -> Result<Value> {
    let (start, count) = (a.integer(0)?, a.count(1)?);
    if count > RANGE_MAX {
        return Err(a.error(format!("returns at most {RANGE_MAX} elements, not {count}")));
    }
    let end = start.checked_add(count as i64).ok_or_else(|| a.error("overflows"))?;
    Ok((start..end).map(Value::Int).collect())
}

/// The object without the named property, and that property's own spelling if it was there.
fn without_property(a: &Arguments<'_>) -> Result<(Object, Option<String>)> {
    let mut object = a.object(0)?.clone();
    let removed = position(&object, a.text(1)?).and_then(|index| object.shift_remove_index(index));
    Ok((object, removed.map(|(name, _)| name)))
}

fn add_property(a: &mut Arguments<'_>) -> Result<Value> {
    if position(a.object(0)?, a.text(1)?).is_some() {
        return Err(
            a.error(format!("cannot add {}, which already exists; use setProperty()", quoted(a.text(1)?)))
        );
    }
    set_property(a)
}

fn set_property(a: &mut Arguments<'_>) -> Result<Value> {
    let (mut object, old_name) = without_property(a)?;
    object.insert(old_name.unwrap_or(a.text(1)?.to_owned()), a.values[2].clone());
    Ok(object.into())
}

fn merge_objects(a: &mut Arguments<'_>) -> Result<Value> {
    fn merge(into: &mut Object, from: &Object) {
        for (key, value) in from {
            match (into.get_mut(key).and_then(Value::as_object_mut), value.as_object()) {
                (Some(into), Some(from)) => merge(into, from),
                _ => drop(into.insert(key.clone(), value.clone())),
            }
        }
    }
    let mut merged = Object::new();
    for index in 0..a.values.len() {
        a.budget.allocate(a.values[index].size())?;
        merge(&mut merged, a.object(index)?);
    }
    Ok(merged.into())
}
