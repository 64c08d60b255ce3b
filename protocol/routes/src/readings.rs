//! [`Mapping`], which turns a message into readings. Alarm rules, history and the console's charts all read messages this way.
//!
//! A reading has a series, a time and fields. A message is one reading, or one reading for each item of `each`. Names mean what
//! they mean in routes.
//!
//! Not here: the validation of the options, which is in `protocol/settings`.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::ops::ControlFlow;

use fleetline_iothub::bag::SystemProperty;
use fleetline_iothub::model::json_text;
use fleetline_query::{Expression, JsonText, Path, Row, parse_float};
use fleetline_settings::definitions::readings::ParsedMapping;
pub use fleetline_settings::definitions::readings::{DEVICE_TIME, MappingOptions};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::budget::within;
use crate::message::text;
use crate::row::MessageRow;
use crate::rule::{OUTPUTS_MAX, for_items};
use crate::setting::{DataRules, Decode, InvalidField};
use crate::{Inputs, Message};

/// A longer key is cut.
const KEY_BYTES_MAX: usize = 128;
/// A device's time is implausible if it is further before or after the enqueue time.
const EARLY_MS_MAX: u64 = 365 * 24 * 60 * 60 * 1000;
const LATE_MS_MAX: u64 = 5 * 60 * 1000;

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
            message.begin_route(self.decode, DataRules::Strict);
            work(&Readings { mapping: self, message, body: OnceCell::new() })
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
                return ControlFlow::Break(());
            }
            visit(&Reading { all: self, row });
            ControlFlow::Continue(())
        });
    }

    fn body(&self) -> Option<&JsonText> {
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

    /// The JSON text of a field. A value of the body keeps its text, such as `1.10`.
    pub fn field(&self, field: &Field) -> Option<Cow<'_, str>> {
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
        let expression = name.starts_with('$').then(|| Expression::parse(name).ok()).flatten();
        Field { path: name.to_owned(), expression }
    }
}

/// The value at a path with dots. An index can also stand in brackets.
fn find<'a>(json: &'a JsonText, path: &str) -> Option<&'a JsonText> {
    let part = |name: &str| match json.elements() {
        Some(elements) => elements.get(name.strip_suffix(']').unwrap_or(name).parse::<usize>().ok()?),
        None => json.member(name),
    };
    let below = |separator: char| {
        let (name, rest) = path.split_once(separator)?;
        find(part(name)?, rest)
    };
    part(path).or_else(|| below('.')).or_else(|| below('['))
}

/// The number that the JSON text of a field stands for in a chart. A string can contain a number, and `true` is 1.
pub fn number(json: &str) -> Option<f64> {
    match json {
        "true" => Some(1.0),
        "false" => Some(0.0),
        _ => parse_float(json.strip_prefix('"').and_then(|text| text.strip_suffix('"')).unwrap_or(json)),
    }
}
