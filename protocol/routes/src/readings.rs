//! [`Mapping`], which turns a message into readings. Alarm rules, history and the console's charts all read messages this way.
//!
//! A reading has a series, a time and fields. A message is one reading, or one reading for each item of `each`. Names mean what
//! they mean in routes.
//!
//! Not here: the validation of the options, which is in `protocol/settings`.

use std::borrow::Cow;
use std::cell::{Cell, OnceCell};
use std::ops::ControlFlow;

use bytes::Bytes;
use fleetline_iothub::bag::SystemProperty;
use fleetline_iothub::model::json_text;
use fleetline_query::{Expression, JsonText, Path, Row};
pub use fleetline_settings::definitions::readings::MappingOptions;
use fleetline_settings::definitions::readings::ParsedMapping;
pub use fleetline_settings::definitions::routing::DEVICE_TIME;
use fleetline_values::parse_float;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::budget::within;
use crate::message::text;
use crate::row::MessageRow;
use crate::rule::{OUTPUTS_MAX, for_items};
use crate::setting::{Decode, InvalidField};
use crate::{Inputs, Message, body};

/// A longer key is cut.
const KEY_BYTES_MAX: usize = 128;
/// A device's time is implausible if it is further before the enqueue time.
pub const EARLY_MS_MAX: u64 = 365 * 24 * 60 * 60 * 1000;
/// A device's time is implausible if it is further after the enqueue time.
pub const LATE_MS_MAX: u64 = 5 * 60 * 1000;

/// How messages become readings. The default makes one reading of each message, at its enqueue time.
#[derive(Clone, Debug, Default)]
pub struct Mapping {
    decode: Option<Decode>,
    parsed: ParsedMapping,
}

/// The sensor that a reading comes from, within its device or topic. The parts that don't apply are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Series {
    /// The module of the device.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub module: String,
    /// The Plug and Play component.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub component: String,
    /// The value of the option `series`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
}

impl Series {
    /// The parts that apply, with slashes between them. It is empty for the device itself.
    pub fn name(&self) -> String {
        let parts = [&self.module, &self.component, &self.key].map(String::as_str);
        parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("/")
    }
}

/// The readings of one message.
pub struct Readings<'a> {
    mapping: &'a Mapping,
    message: MessageRow<'a>,
    /// The body as JSON, whatever its content type says.
    body: OnceCell<Option<JsonText>>,
    /// Whether `for_each` has left out items.
    is_cut: Cell<bool>,
}

/// One reading.
pub struct Reading<'a> {
    all: &'a Readings<'a>,
    row: &'a dyn Row,
}

impl Mapping {
    /// Parses the options.
    ///
    /// # Errors
    /// For the first invalid option.
    pub fn new(options: &MappingOptions) -> Result<Mapping, InvalidField> {
        Ok(Mapping { decode: options.decode, parsed: ParsedMapping::new(options)? })
    }

    /// Runs `work` on a message, within the budget of routes. `work` can run twice, and only its last result counts.
    pub fn read<T>(
        &self,
        message: &Message,
        inputs: Inputs<'_>,
        mut work: impl FnMut(&Readings<'_>) -> T,
    ) -> T {
        within(inputs.parse_bytes_max, |budget| {
            let message = MessageRow::with(message, inputs, budget);
            message.begin_route(self.decode);
            work(&Readings { mapping: self, message, body: OnceCell::new(), is_cut: Cell::new(false) })
        })
    }
}

impl Readings<'_> {
    /// Visits the readings in the order of the message, as far as a route with `each` would.
    pub fn for_each(&self, mut visit: impl FnMut(&Reading<'_>)) {
        let Some(each) = &self.mapping.parsed.each else {
            return visit(&Reading { all: self, row: &self.message });
        };
        for_items(each, &self.message, self.message.budget, |item, row| {
            if item as usize >= OUTPUTS_MAX || !row.spend(0) {
                self.is_cut.set(true);
                return ControlFlow::Break(());
            }
            visit(&Reading { all: self, row });
            ControlFlow::Continue(())
        });
    }

    /// Whether nothing has exceeded the limits of a route so far.
    pub fn is_complete(&self) -> bool {
        !self.is_cut.get() && self.message.budget.check().is_ok()
    }

    /// The text in which expressions find `$body`: the result of the decoder, or else the body in UTF-8, if it may be JSON.
    pub fn text(&self) -> Option<Bytes> {
        match self.mapping.decode {
            Some(_) => self.message.decoded_text().cloned(),
            None => body::text(self.message.message),
        }
    }

    /// The body as JSON, whatever its content type says.
    pub fn body(&self) -> Option<&JsonText> {
        let parse = || {
            let body = &self.message.message.record.body;
            match self.mapping.decode {
                Some(_) => self.message.parse_original(self.message.decoded_text()?),
                None => self.message.parse_original(&body.slice_ref(json_text(body))),
            }
        };
        self.body.get_or_init(parse).as_ref()
    }
}

impl Reading<'_> {
    /// Its series.
    pub fn series(&self) -> Series {
        let message = self.all.message.message;
        let part = |property| {
            let value = message.device_property(property).unwrap_or_default();
            text(&value[..value.len().min(KEY_BYTES_MAX)])
        };
        let key = self.all.mapping.parsed.series.as_ref().and_then(|key| key.plain_text(self.row));
        Series {
            module: part(SystemProperty::ConnectionModuleId),
            component: part(SystemProperty::Component),
            key: key.map(|key| key[..key.floor_char_boundary(KEY_BYTES_MAX)].to_owned()).unwrap_or_default(),
        }
    }

    /// The value of the option `time` in milliseconds since 1970, however wrong the device's clock is.
    pub fn device_time_ms(&self) -> Option<u64> {
        self.all.mapping.parsed.time.as_ref()?.time_ms(self.row)
    }

    /// [`Reading::device_time_ms`], unless it is over a year before the enqueue time, or over five minutes after it.
    pub fn plausible_time_ms(&self) -> Option<u64> {
        let enqueued_ms = self.all.message.message.enqueued.0;
        let plausible = enqueued_ms.saturating_sub(EARLY_MS_MAX)..=enqueued_ms + LATE_MS_MAX;
        self.device_time_ms().filter(|time_ms| plausible.contains(time_ms))
    }

    /// Evaluates expressions. Returns `None` if they have read a body that can't be parsed.
    pub fn evaluate<T>(&self, work: impl FnOnce(&dyn Row) -> T) -> Option<T> {
        self.all.message.take_error();
        let result = work(self.row);
        (!self.all.message.take_error()).then_some(result)
    }

    /// The value at a path of an expression.
    pub fn value(&self, path: &Path) -> Option<Cow<'_, Value>> {
        self.row.field(path)
    }

    /// The JSON with its fields, as the device has written it: the item of `each`, or else the body.
    pub fn json(&self) -> Option<&JsonText> {
        match self.all.mapping.parsed.each {
            Some(_) => self.row.original(&Path(vec!["$item".to_owned()])),
            None => self.all.body(),
        }
    }

    /// The text of [`Reading::json`], also for an item that an expression has computed.
    pub fn json_text(&self) -> Option<Cow<'_, str>> {
        match self.json() {
            Some(json) => Some(json.as_str().into()),
            None if self.all.mapping.parsed.each.is_none() => None,
            None => Some(self.row.field(&Path(vec!["$item".to_owned()]))?.to_string().into()),
        }
    }

    /// The JSON text of a field. A value of the body keeps its text, such as `1.10`.
    pub fn field<'f>(&'f self, field: &'f Field) -> Option<Cow<'f, str>> {
        let found = match field.path.as_str() {
            "$body" => self.all.body(),
            path => match path.strip_prefix("$body.") {
                Some(path) => self.all.body().and_then(|body| find(body, path)),
                None => self.json().and_then(|json| find(json, path)),
            },
        };
        if let Some(found) = found.or_else(|| field.expression.as_ref()?.original(self.row)) {
            return Some(found.as_str().into());
        }
        Some(field.expression.as_ref()?.value(self.row)?.to_string().into())
    }
}

/// The name of a field.
///
/// It is a path with dots between member names or array indexes, such as `gps.at.1`. A member whose name has dots is found too.
/// If the JSON has no such path, a name that starts with `$` is an expression, such as `$body.gps.at[1]` or `$dt-subject`.
#[derive(Clone, Debug)]
pub struct Field {
    path: String,
    expression: Option<Expression>,
}

impl Field {
    /// Any text is a name, because any text can name a member.
    pub fn new(name: &str) -> Field {
        // As an expression, such a path would only parse the body again, and `$body` would also be a text that isn't JSON.
        let is_plain = |c: char| c.is_alphanumeric() || matches!(c, '_' | '-' | '.');
        let is_path =
            name == "$body" || name.strip_prefix("$body.").is_some_and(|path| path.chars().all(is_plain));
        let expression = (name.starts_with('$') && !is_path).then(|| Expression::parse(name).ok()).flatten();
        Field { path: name.to_owned(), expression }
    }

    /// Whether the field can be more than a part of the JSON.
    pub fn is_expression(&self) -> bool {
        self.expression.is_some()
    }
}

/// The value at a path with dots. An index can also stand in brackets.
fn find<'a>(json: &'a JsonText, path: &str) -> Option<&'a JsonText> {
    let part = |name: &str| match json.elements() {
        Some(elements) => elements.get(name.strip_suffix(']').unwrap_or(name).parse::<usize>().ok()?),
        None => json.member(name),
    };
    let below = |(at, _): (usize, &str)| find(part(&path[..at])?, &path[at + 1..]);
    part(path).or_else(|| path.match_indices('.').chain(path.match_indices('[')).find_map(below))
}

/// The number that the JSON text of a field stands for in a chart. A string can contain a number, and `true` is 1.
pub fn number(json: &str) -> Option<f64> {
    match json {
        "true" => Some(1.0),
        "false" => Some(0.0),
        _ => parse_float(json.strip_prefix('"').and_then(|text| text.strip_suffix('"')).unwrap_or(json)),
    }
}
