//! Resolves the names in an expression for one message.

use std::borrow::Cow;
use std::cell::{Cell, OnceCell};

use bytes::Bytes;
use fleetline_query::{EachItem, ItemKey, JsonText, Path, Row, Unconverted, member_ignoring_case};
use serde_json::Value;

use crate::body::{BodyError, Decoded};
use crate::budget::Budget;
use crate::message::SystemField;
use crate::setting::Decode;
use crate::{Birth, Message, Output, body};

/// The results of the decoders, in the order of the variants of [`Decode`].
type DecodedBodies = [OnceCell<Result<Decoded, BodyError>>; 3];

/// What the evaluation of a message needs besides the rules and the message.
#[derive(Clone, Copy, Debug)]
pub struct Inputs<'a> {
    /// The sender's `tags` and `properties`, if the message [needs them](crate::Rules::needs_twin).
    pub twin: Option<&'a Value>,
    /// The birth message, if the message [needs it](crate::Rules::needs_birth) and it is known.
    pub birth: Option<&'a Birth>,
    /// The memory for a parsed JSON body. If a route reads a body that needs more, the message's only output has a defect.
    pub parse_bytes_max: usize,
}

impl Default for Inputs<'_> {
    fn default() -> Self {
        Inputs { twin: None, birth: None, parse_bytes_max: usize::MAX }
    }
}

/// A message and its sender's twin.
pub(crate) struct MessageRow<'a> {
    pub(crate) message: &'a Message,
    twin: Option<&'a Value>,
    body: OnceCell<Result<Value, BodyError>>,
    original: OnceCell<Option<JsonText>>,
    wrapped: OnceCell<Option<JsonText>>,
    birth: Option<&'a Birth>,
    /// The decoder of the current route.
    decode: Cell<Option<Decode>>,
    decoded: OnceCell<Box<DecodedBodies>>,
    /// What that decoder has made when the routes were evaluated.
    known_text: Option<&'a Bytes>,
    /// Whether the current route has read its decoded body.
    has_decoded: Cell<bool>,
    has_error: Cell<bool>,
    has_unconverted: Cell<bool>,
    /// The first failed conversion that hasn't been taken.
    unconverted: Cell<Option<Unconverted>>,
    has_read_twin: Cell<bool>,
    pub(crate) budget: &'a Budget,
}

impl<'a> MessageRow<'a> {
    pub(crate) fn new(message: &'a Message, twin: Option<&'a Value>, budget: &'a Budget) -> MessageRow<'a> {
        MessageRow::with(message, Inputs { twin, ..Inputs::default() }, budget)
    }

    pub(crate) fn with(message: &'a Message, inputs: Inputs<'a>, budget: &'a Budget) -> MessageRow<'a> {
        MessageRow {
            message,
            twin: inputs.twin,
            budget,
            body: OnceCell::new(),
            original: OnceCell::new(),
            wrapped: OnceCell::new(),
            birth: inputs.birth,
            decode: Cell::new(None),
            decoded: OnceCell::new(),
            known_text: None,
            has_decoded: Cell::new(false),
            has_error: Cell::new(false),
            has_unconverted: Cell::new(false),
            unconverted: Cell::new(None),
            has_read_twin: Cell::new(false),
        }
    }

    /// The message of an output, with the `$body` that its route has seen.
    pub(crate) fn of_output(output: &'a Output, budget: &'a Budget) -> MessageRow<'a> {
        MessageRow {
            decode: Cell::new(output.decode),
            known_text: output.decoded.as_ref(),
            ..MessageRow::new(&output.message, None, budget)
        }
    }

    /// From now on, `$body` is what this decoder makes.
    pub(crate) fn begin_route(&self, decode: Option<Decode>) {
        self.decode.set(decode);
        self.has_decoded.set(false);
        self.unconverted.set(None);
    }

    /// Why the decoder has failed, if the current route has read the body.
    pub(crate) fn decode_error(&self) -> Option<&BodyError> {
        if self.has_decoded.get() { self.decoded()?.err() } else { None }
    }

    /// `None` if the current route has no decoder.
    fn decoded(&self) -> Option<Result<&Decoded, &BodyError>> {
        let format = self.decode.get()?;
        self.has_decoded.set(true);
        let cell = &self.decoded.get_or_init(Box::default)[format as usize];
        let decode = || match self.known_text {
            Some(text) => Decoded::of_text(text.clone(), self.budget),
            None => Decoded::new(format, self.message, self.birth, self.budget),
        };
        Some(cell.get_or_init(decode).as_ref())
    }

    /// Runs the current route's decoder, and returns its JSON. `None` if there is no decoder, or it fails.
    pub(crate) fn decoded_text(&self) -> Option<&Bytes> {
        Some(&self.decoded()?.ok()?.text)
    }

    pub(crate) fn twin(&self) -> Option<&'a Value> {
        self.has_read_twin.set(true);
        self.twin
    }

    /// Whether anything has asked for the twin.
    pub(crate) fn has_read_twin(&self) -> bool {
        self.has_read_twin.get()
    }

    /// Records that the message doesn't have the form that the current route expects.
    pub(crate) fn set_error(&self) {
        self.has_error.set(true);
    }

    /// Whether there was an error since the last call.
    pub(crate) fn take_error(&self) -> bool {
        self.has_error.take()
    }

    /// Like [`MessageRow::take_error`], for the route's counter. A value that couldn't be converted counts too.
    pub(crate) fn take_counted_error(&self) -> bool {
        self.has_unconverted.take() | self.take_error()
    }

    /// The first failed conversion since the last call.
    pub(crate) fn take_unconverted(&self) -> Option<Unconverted> {
        self.unconverted.take()
    }

    /// The parsed body, or why it has no fields.
    pub(crate) fn body(&self) -> Result<&Value, &BodyError> {
        match self.decoded() {
            Some(decoded) => decoded.map(Decoded::value),
            None => self.body.get_or_init(|| body::parse(self.message, self.budget)).as_ref(),
        }
    }

    /// The JSON as it was written, if its parts fit into the memory.
    pub(crate) fn parse_original(&self, text: &Bytes) -> Option<JsonText> {
        body::parse_original(text, self.budget)
    }

    fn body_field(&self, names: &[String]) -> Option<Cow<'_, Value>> {
        if let Ok(body) = self.body() {
            return find(body, names).map(Cow::Borrowed);
        }
        // `$body` alone also reads a plain text, such as the payload `ON`.
        let text = if names.is_empty() { std::str::from_utf8(&self.message.record.body).ok() } else { None };
        if text.is_none() {
            self.set_error();
        }
        text.map(|text| Cow::Owned(text.into()))
    }

    fn twin_field(&self, names: &[String]) -> Option<&'a Value> {
        names.first()?;
        names.iter().try_fold(self.twin()?, |value, name| member_ignoring_case(value, name))
    }

    fn property(&self, name: &str) -> Option<Value> {
        self.message.property(name).map(|value| Value::String(value.into_owned()))
    }
}

impl Row for MessageRow<'_> {
    fn field(&self, path: &Path) -> Option<Cow<'_, Value>> {
        let (root, names) = path.0.split_first()?;
        let value = match root.strip_prefix('$') {
            None if names.is_empty() => self.property(root),
            // The name of a property can contain dots.
            None => self.property(&path.to_string()),
            Some(name) if name.eq_ignore_ascii_case("body") => return self.body_field(names),
            Some(name) if name.eq_ignore_ascii_case("twin") => {
                return self.twin_field(names).map(Cow::Borrowed);
            }
            // An application property never stands in for a system property, or a sender could pose as another device.
            Some(name) => match SystemField::named(name) {
                Some(field) => self.message.system_value(field),
                None => self.property(root).or_else(|| self.property(name)),
            },
        };
        value.map(Cow::Owned)
    }

    fn indexed_field(&self, path: &Path) -> Option<Cow<'_, Value>> {
        match path.0.as_slice() {
            [root] if root.eq_ignore_ascii_case("$topic") => {
                Some(Cow::Owned(self.message.topic()?.split('/').collect()))
            }
            [root] if root.eq_ignore_ascii_case("$body") && self.body().is_err() => {
                self.set_error();
                None
            }
            _ => self.field(path),
        }
    }

    fn ignores_case(&self, path: &Path) -> bool {
        path.0.first().is_some_and(|root| root.eq_ignore_ascii_case("$twin"))
    }

    fn note_unconverted(&self, cause: Unconverted) {
        self.has_unconverted.set(true);
        self.unconverted.set(self.unconverted.take().or(Some(cause)));
    }

    fn original(&self, path: &Path) -> Option<&JsonText> {
        let (_, names) = path.0.split_first().filter(|(root, _)| root.eq_ignore_ascii_case("$body"))?;
        if let Some(decoded) = self.decoded() {
            return decoded.ok()?.original(self.budget)?.find(names);
        }
        match self.original.get_or_init(|| self.parse_original(&body::text(self.message)?)) {
            Some(json) => json.find(names),
            None if names.is_empty() => self.wrapped.get_or_init(|| body::wrapped(self.message)).as_ref(),
            None => None,
        }
    }
}

/// A message with one of the items that `each` names.
pub(crate) struct ItemRow<'a> {
    pub(crate) message: &'a dyn Row,
    pub(crate) budget: &'a Budget,
    pub(crate) item: &'a EachItem<'a>,
    /// Whether `$key` and `$parent` belong to the item. Without wildcards they are application properties.
    pub(crate) has_wildcards: bool,
}

/// What a path names in an item or in one of its parents.
enum Place<'a, 'p> {
    Value(&'a EachItem<'a>, &'p [String]),
    Key(ItemKey<'a>),
    Missing,
}

impl<'a> ItemRow<'a> {
    /// Counts a value that was copied for this item, such as a property or the levels of the topic.
    fn counted<'v>(&self, value: Cow<'v, Value>) -> Option<Cow<'v, Value>> {
        let text_bytes = |value: &Value| value.as_str().map_or(0, str::len);
        let bytes: usize = match &value {
            Cow::Borrowed(_) => 0,
            Cow::Owned(Value::Array(parts)) => {
                parts.iter().map(|part| size_of::<Value>() + text_bytes(part)).sum()
            }
            Cow::Owned(other) => text_bytes(other),
        };
        self.budget.spend(bytes).then_some(value)
    }

    /// `None` for a path in the message.
    fn place<'p>(&self, path: &'p Path) -> Option<Place<'a, 'p>> {
        let is = |name: &str, known: &str| name.eq_ignore_ascii_case(known);
        let (root, rest) = path.0.split_first()?;
        if is(root, "$item") {
            return Some(Place::Value(self.item, rest));
        }
        if !self.has_wildcards || !(is(root, "$key") || is(root, "$parent")) {
            return None;
        }
        let levels = path.0.iter().take_while(|name| is(name, "$parent")).count();
        let item = (0..levels).try_fold(self.item, |item, _| item.parent);
        Some(match (item, &path.0[levels..]) {
            (None, _) => Place::Missing,
            (Some(item), [name]) if is(name, "$key") => Place::Key(item.key),
            (Some(item), names) => Place::Value(item, names),
        })
    }
}

impl Row for ItemRow<'_> {
    fn field(&self, path: &Path) -> Option<Cow<'_, Value>> {
        let value = match self.place(path) {
            None => self.message.field(path),
            Some(Place::Value(item, names)) => find(item.value, names).map(Cow::Borrowed),
            Some(Place::Key(ItemKey::Index(index))) => Some(Cow::Owned(index.into())),
            Some(Place::Key(ItemKey::Name(name))) => Some(Cow::Owned(name.into())),
            Some(Place::Missing) => None,
        };
        self.counted(value?)
    }

    fn indexed_field(&self, path: &Path) -> Option<Cow<'_, Value>> {
        if self.place(path).is_some() {
            self.field(path)
        } else {
            self.counted(self.message.indexed_field(path)?)
        }
    }

    fn spend(&self, bytes: usize) -> bool {
        self.budget.spend(bytes)
    }

    fn ignores_case(&self, path: &Path) -> bool {
        self.message.ignores_case(path)
    }

    fn note_unconverted(&self, cause: Unconverted) {
        self.message.note_unconverted(cause);
    }

    fn original(&self, path: &Path) -> Option<&JsonText> {
        match self.place(path) {
            None => self.message.original(path),
            Some(Place::Value(item, names)) => item.original?.find(names),
            Some(Place::Key(_) | Place::Missing) => None,
        }
    }
}

fn find<'a>(value: &'a Value, names: &[String]) -> Option<&'a Value> {
    names.iter().try_fold(value, |value, name| value.as_object()?.get(name))
}
