//! Converts Sparkplug B payloads to JSON text, and extracts from a birth message what later messages leave out.
//!
//! A data message can have an alias instead of a metric's name, and can omit its data type. A [`Birth`] supplies both. The members
//! of a template instance become metrics of their own, named `instance/member`.
//!
//! Not here: finding the birth message that applies to a message. The delivery service records that.

mod values;
mod wire;

use std::collections::BTreeMap;

use bytes::Bytes;
use fleetline_gzip::{gunzip, unzlib};
use fleetline_query::shown;
use fleetline_topics::sparkplug::{is_birth, is_state};

use self::wire::{Datum, Metric, Payload, Template, parse};
use crate::budget::{Budget, within};
use crate::decode::{self, BYTES_MAX, DEPTH_MAX, DecodeError, INFLATE_LIMITS, JsonWriter};
use crate::setting::Decode;

/// The `uuid` of a payload whose `body` is another payload, compressed with gzip or zlib.
const COMPRESSED: &str = "SPBV1.0_COMPRESSED";
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// This name is copied for each member.
const INSTANCE_NAME_BYTES_MAX: usize = 1024;
/// The lists of a payload take up to this many times its size: an entry of 2 bytes takes 32, and a list grows by doubling.
const LISTS_FACTOR: usize = 32;

/// The names, aliases and data types that a birth message declares.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Birth {
    /// The name, alias and data type of each metric, in the order of the names.
    metrics: Vec<(String, Option<u64>, u32)>,
    /// The index in `metrics` for each alias.
    aliases: BTreeMap<u64, usize>,
    /// Whether this is [`Birth::outdated`].
    is_outdated: bool,
}

impl Birth {
    /// Stands for a birth message whose successor may be lost. It declares nothing, and a message that needs it fails with
    /// that reason.
    pub fn outdated() -> Birth {
        Birth { is_outdated: true, ..Birth::default() }
    }

    /// Reads the payload of a birth message.
    ///
    /// # Errors
    /// Why the payload is invalid or too large.
    pub fn of_payload(payload: &Bytes) -> Result<Birth, String> {
        // Every payload fits this budget, so that all nodes record the same births.
        within(LISTS_FACTOR * BYTES_MAX, |budget| Birth::read(payload, budget))
            .map_err(|error| error.to_string())
    }

    fn read(payload: &Bytes, budget: &Budget) -> Result<Birth, DecodeError> {
        let mut metrics = Vec::new();
        let mut bytes = 0;
        let mut add = |metric: Metric| {
            bytes += metric.name.len() + size_of::<(String, Option<u64>, u32)>();
            metrics.push((metric.name, metric.alias, metric.datatype));
            if bytes > BYTES_MAX { Err(DecodeError::TooLarge(BYTES_MAX)) } else { Ok(()) }
        };
        flatten(unpack(payload, budget)?.metrics, "", 0, None, &mut add)?;
        Ok(Birth::new(metrics))
    }

    fn new(mut metrics: Vec<(String, Option<u64>, u32)>) -> Birth {
        metrics.retain(|(name, ..)| !name.is_empty());
        metrics.sort();
        metrics.dedup();
        let mut aliases = BTreeMap::new();
        for (at, (_, alias, _)) in metrics.iter().enumerate() {
            if let Some(alias) = alias {
                // An alias of several metrics names none of them.
                aliases.entry(*alias).and_modify(|known| *known = usize::MAX).or_insert(at);
            }
        }
        Birth { metrics, aliases, is_outdated: false }
    }

    /// The stored form: a JSON array with `[name, alias, data type]` for each metric. Equal declarations have equal bytes.
    pub fn encode(&self) -> Bytes {
        serde_json::to_vec(&self.metrics).unwrap_or_default().into()
    }

    /// Reads the stored form; `None` for other bytes.
    pub fn decode(stored: &[u8]) -> Option<Birth> {
        serde_json::from_slice(stored).ok().map(Birth::new)
    }

    fn by_alias(&self, alias: u64) -> Option<(&str, u32)> {
        let (name, _, datatype) = self.metrics.get(*self.aliases.get(&alias)?)?;
        Some((name.as_str(), *datatype))
    }

    fn datatype_of(&self, name: &str) -> Option<u32> {
        let at = self.metrics.binary_search_by(|(known, ..)| known.as_str().cmp(name)).ok()?;
        Some(self.metrics[at].2)
    }
}

/// The JSON of a message on this topic. `birth` is that of its sender, if it is known.
pub(crate) fn to_json(
    topic: &str,
    body: &Bytes,
    birth: Option<&Birth>,
    budget: &Budget,
) -> Result<Vec<u8>, DecodeError> {
    if is_state(topic) {
        decode::check_size(body)?;
        return Ok(body.to_vec());
    }
    let payload = unpack(body, budget)?;
    let mut json = JsonWriter::new(Decode::Sparkplug);
    json.raw("{")?;
    for (name, number) in [("timestamp", payload.timestamp), ("seq", payload.seq)] {
        if let Some(number) = number {
            json.member(name, number)?;
        }
    }
    if let Some(uuid) = &payload.uuid {
        json.member("uuid", uuid)?;
    }
    if let Some(bytes) = &payload.body {
        json.name("body")?;
        json.base64(bytes)?;
    }
    json.name("metrics")?;
    json.raw("[")?;
    let is_own_birth = is_birth(topic);
    let mut write = |metric: Metric| write_metric(&mut json, metric, payload.timestamp, is_own_birth);
    flatten(payload.metrics, "", 0, birth, &mut write).map_err(|error| match error {
        DecodeError::NotInBirth(what) if birth.is_some_and(|birth| birth.is_outdated) => {
            DecodeError::BirthOutdated(what)
        }
        other => other,
    })?;
    json.raw("]}")?;
    Ok(json.finish())
}

/// The payload, or the payload that it holds in compressed form.
fn unpack(body: &Bytes, budget: &Budget) -> Result<Payload, DecodeError> {
    decode::check_size(body)?;
    let read = |bytes: Bytes| -> Result<Payload, DecodeError> {
        budget.take_briefly(LISTS_FACTOR * bytes.len())?;
        parse(bytes)
    };
    let payload = read(body.clone())?;
    let Some(packed) = payload.body.clone().filter(|_| payload.uuid.as_deref() == Some(COMPRESSED)) else {
        return Ok(payload);
    };
    // The budget covers one payload at a time.
    drop(payload);
    let inflate = if packed.starts_with(&GZIP_MAGIC) { gunzip } else { unzlib };
    read(inflate(&packed, INFLATE_LIMITS)?.into())
}

/// Visits each metric with its full name and its data type, as far as `birth` has them. A template instance precedes its members.
fn flatten(
    metrics: Vec<Bytes>,
    instance: &str,
    depth: usize,
    birth: Option<&Birth>,
    visit: &mut dyn FnMut(Metric) -> Result<(), DecodeError>,
) -> Result<(), DecodeError> {
    if depth > DEPTH_MAX {
        return Err(DecodeError::TooDeep);
    }
    for bytes in metrics {
        let mut metric: Metric = parse(bytes)?;
        let template = match &metric.value {
            Some(Datum::Template(bytes)) => Some(parse::<Template>(bytes.clone())?),
            _ => None,
        };
        if template.as_ref().is_some_and(|template| template.is_definition) {
            continue;
        }
        complete(&mut metric, instance, birth);
        let members = template.map(|template| (template.metrics, metric.name.clone()));
        if members.as_ref().is_some_and(|(_, name)| name.len() > INSTANCE_NAME_BYTES_MAX) {
            return Err(wire::invalid(format!(
                "the name of a template instance has more than {INSTANCE_NAME_BYTES_MAX} bytes"
            )));
        }
        visit(metric)?;
        if let Some((members, name)) = members {
            flatten(members, &name, depth + 1, birth, visit)?;
        }
    }
    Ok(())
}

fn complete(metric: &mut Metric, instance: &str, birth: Option<&Birth>) {
    let mut declared = None;
    if metric.name.is_empty() {
        if let Some((name, datatype)) =
            birth.zip(metric.alias).and_then(|(birth, alias)| birth.by_alias(alias))
        {
            name.clone_into(&mut metric.name);
            declared = Some(datatype);
        }
    } else if !instance.is_empty() {
        metric.name = format!("{instance}/{}", metric.name);
    }
    if metric.datatype == 0 {
        metric.datatype = declared.or_else(|| birth?.datatype_of(&metric.name)).unwrap_or(0);
    }
}

fn write_metric(
    json: &mut JsonWriter,
    metric: Metric,
    sent: Option<u64>,
    is_own_birth: bool,
) -> Result<(), DecodeError> {
    if metric.name.is_empty() {
        return Err(match metric.alias {
            Some(alias) if !is_own_birth => DecodeError::NotInBirth(format!("the alias {alias}")),
            _ => wire::invalid("a metric has no name"),
        });
    }
    if matches!(metric.value, Some(Datum::Template(_))) {
        return Ok(());
    }
    let value = metric.value.filter(|_| !metric.is_null);
    if metric.datatype == 0 && value.as_ref().is_some_and(values::needs_type) {
        return Err(DecodeError::NotInBirth(format!("the data type of the metric {}", shown(&metric.name))));
    }
    json.separate()?;
    json.raw("{")?;
    json.member("name", &metric.name)?;
    if let Some(timestamp) = metric.timestamp.or(sent) {
        json.member("timestamp", timestamp)?;
    }
    json.member("dataType", values::type_name(metric.datatype))?;
    json.name("value")?;
    values::write(json, value, metric.datatype)?;
    for (name, is_set) in [("isHistorical", metric.is_historical), ("isTransient", metric.is_transient)] {
        if is_set {
            json.member(name, true)?;
        }
    }
    if let Some(properties) = metric.properties {
        json.name("properties")?;
        values::properties(json, properties)?;
    }
    json.raw("}")
}
