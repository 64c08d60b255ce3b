//! The schema of a setting's value: its types, limits, defaults and descriptions.
//!
//! Schemas are constants. [`crate::setting_struct!`] derives one from a struct, and [`crate::object!`] builds one by hand.

use std::ops::RangeInclusive;

use fleetline_values::Unit;
use serde_json::{Map, Value};

use crate::form::{Field, Form, join};
use crate::url_credentials;

/// Validates a string. The error says what is expected, and doesn't repeat the field's name.
pub type Check = fn(&str) -> Result<(), String>;

/// Describes a JSON value.
#[derive(Clone, Copy, Debug)]
pub struct Schema {
    pub(crate) kind: Kind,
    /// The same structure without limits and defaults.
    pub(crate) form: Form,
    pub(crate) is_required: bool,
    pub(crate) is_read_only: bool,
    pub(crate) is_pem: bool,
    pub(crate) is_concealed: bool,
    /// For a string that can contain credentials: that string as tools show it.
    pub(crate) redact: Option<fn(&str) -> String>,
    pub(crate) is_restriction: bool,
    /// For a field that its setting keeps if an update omits it: the value that resets the field with this name.
    pub(crate) reset: Option<fn(&str) -> Option<Value>>,
    /// For a list that restricts nothing while it is empty: how to lift the restriction on purpose.
    pub(crate) how_to_lift: Option<&'static str>,
    /// For a key that signs tokens: whether a value is too short.
    pub(crate) is_short_key: Option<fn(&str) -> bool>,
    pub(crate) key: Option<&'static str>,
    pub(crate) unit: Option<Unit>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    Text { check: Check, choices: &'static [Choice] },
    Secret { check: Check },
    Boolean,
    Number { min: u64, max: u64 },
    Json,
    List { item: &'static Schema, max: usize },
    Map { placeholder: &'static str, check: Check, item: &'static Schema, max: usize },
    Object { properties: &'static [Property], defaults: fn() -> Value },
}

/// An allowed value of an enumeration.
#[derive(Clone, Copy, Debug)]
pub struct Choice {
    /// The value in JSON.
    pub value: &'static str,
    /// Its meaning. Empty if the value explains itself.
    pub description: &'static str,
}

/// A field of an object.
#[derive(Clone, Copy, Debug)]
pub struct Property {
    pub(crate) field: Field,
    pub(crate) schema: Schema,
}

impl Property {
    /// A field with its JSON name and a description in whole sentences.
    pub const fn new(name: &'static str, description: &'static str, schema: Schema) -> Property {
        let purpose = description.trim_ascii();
        Property {
            field: Field { name, also: "", is_needed: schema.is_required, purpose, form: schema.form },
            schema,
        }
    }

    /// Also accepts this spelling of the name.
    pub const fn alias(mut self, also: &'static str) -> Property {
        self.field.also = also;
        self
    }
}

impl Schema {
    /// The maximum for a list or map that only the size of the whole setting limits.
    pub const UNLIMITED: usize = usize::MAX;
    /// `true` or `false`.
    pub const BOOLEAN: Schema = Schema::new(Kind::Boolean, Form::Flag);
    /// Any integer from 0.
    pub const NUMBER: Schema = Schema::number(0..=u64::MAX);
    /// Any JSON value.
    pub const JSON: Schema = Schema::new(Kind::Json, Form::Json);
    /// A JSON object with any members.
    pub const JSON_OBJECT: Schema = Schema::map("NAME", |_| Ok(()), &Schema::JSON, Schema::UNLIMITED);

    const fn new(kind: Kind, form: Form) -> Schema {
        Schema {
            kind,
            form,
            is_required: false,
            is_read_only: false,
            is_pem: false,
            is_concealed: false,
            redact: None,
            is_restriction: false,
            reset: None,
            how_to_lift: None,
            is_short_key: None,
            key: None,
            unit: None,
        }
    }

    /// A string that passes `check`.
    pub const fn text(check: Check) -> Schema {
        Schema::choice(&[], check)
    }

    /// A string from an enumeration. [`crate::one_of!`] supplies the usual `check`.
    pub const fn choice(choices: &'static [Choice], check: Check) -> Schema {
        Schema::new(Kind::Text { check, choices }, Form::Text(check))
    }

    /// A key or password. Tools show it only on request, and the CLI generates a required secret that is missing.
    pub const fn secret(check: Check) -> Schema {
        Schema::new(Kind::Secret { check }, Form::Secret(check))
    }

    /// An integer in this range. The range must fit the field's Rust type.
    pub const fn number(range: RangeInclusive<u64>) -> Schema {
        Schema::new(Kind::Number { min: *range.start(), max: *range.end() }, Form::Number)
    }

    /// An array of at most `max` items. The items must not contain secrets, because they have no names to match them by.
    pub const fn list(item: &'static Schema, max: usize) -> Schema {
        Schema::new(Kind::List { item, max }, Form::List { of: &item.form, most: max })
    }

    /// An object with at most `max` entries whose names the user chooses. Help texts show a name as `placeholder`.
    pub const fn map(placeholder: &'static str, check: Check, item: &'static Schema, max: usize) -> Schema {
        let form = Form::Named { name: placeholder, check, of: &item.form, most: max };
        Schema::new(Kind::Map { placeholder, check, item, max }, form)
    }

    /// Called by [`crate::object!`].
    #[doc(hidden)]
    pub const fn object(properties: &'static [Property], fields: &'static [Field]) -> Schema {
        Schema::new(Kind::Object { properties, defaults: || Value::Null }, Form::Fields(fields))
    }

    /// Sets the defaults of an object's fields, as a JSON object.
    ///
    /// # Panics
    /// At compile time, if this is not the schema of an object.
    pub const fn with_defaults(mut self, defaults: fn() -> Value) -> Schema {
        let Kind::Object { properties, .. } = self.kind else { panic!("only objects have defaults") };
        self.kind = Kind::Object { properties, defaults };
        self
    }

    /// The field must be present.
    pub const fn required(mut self) -> Schema {
        self.is_required = true;
        self
    }

    /// The integer is in this unit, so users can also write a duration or a size, such as `7d`.
    pub const fn unit(mut self, unit: Unit) -> Schema {
        self.unit = Some(unit);
        self
    }

    /// The hub sets the field. [`crate::Setting::on_write`] has to enforce that.
    pub const fn read_only(mut self) -> Schema {
        self.is_read_only = true;
        self
    }

    /// The string is in PEM format, so forms offer several lines for it.
    pub const fn pem(mut self) -> Schema {
        self.is_pem = true;
        self
    }

    /// The whole map or object is a secret. [`crate::Setting::complete`] doesn't restore it.
    pub(crate) const fn concealed(mut self) -> Schema {
        self.is_concealed = true;
        self
    }

    /// The string is a URL, whose credentials are secrets.
    pub(crate) const fn url(self) -> Schema {
        self.redacted(url_credentials::hidden)
    }

    /// The string can contain secrets. Tools show the result of `redact`, and writing that result back keeps the stored string.
    pub(crate) const fn redacted(mut self, redact: fn(&str) -> String) -> Schema {
        self.redact = Some(redact);
        self
    }

    /// The field's default can grant more than its stored value, so an update that omits the field leaves it unchanged.
    pub(crate) const fn restriction(mut self) -> Schema {
        self.is_restriction = true;
        self
    }

    /// The setting keeps this field if an update omits it. A form sends the result of `reset` for an emptied control.
    pub(crate) const fn kept(mut self, reset: fn(&str) -> Option<Value>) -> Schema {
        self.reset = Some(reset);
        self
    }

    /// A [`Schema::restriction`] whose empty list restricts nothing, so it can't be emptied. The error ends with `how_to_lift`.
    pub(crate) const fn never_emptied(mut self, how_to_lift: &'static str) -> Schema {
        self.how_to_lift = Some(how_to_lift);
        self.restriction()
    }

    /// The secret signs tokens. A value for which `is_short` holds is refused, unless it is stored already.
    pub(crate) const fn signing_key(mut self, is_short: fn(&str) -> bool) -> Schema {
        self.is_short_key = Some(is_short);
        self
    }

    /// Calls `visit` with the schema, the path and the text of each string in a value.
    pub(crate) fn visit_texts(&self, value: &Value, path: &str, visit: &mut dyn FnMut(&Schema, &str, &str)) {
        match (self.kind, value) {
            (_, Value::String(text)) => visit(self, path, text),
            (Kind::List { item, .. }, Value::Array(items)) => {
                for (index, value) in items.iter().enumerate() {
                    item.visit_texts(value, &format!("{path}[{index}]"), visit);
                }
            }
            (Kind::Map { item, .. }, Value::Object(entries)) => {
                for (name, value) in entries {
                    item.visit_texts(value, &join(path, name), visit);
                }
            }
            (Kind::Object { properties, .. }, Value::Object(given)) => {
                for Property { field, schema } in properties {
                    if let Some(value) = field.value_in(given) {
                        schema.visit_texts(value, &join(path, field.name), visit);
                    }
                }
            }
            _ => {}
        }
    }

    /// A hub file treats the list's items as entries, which this field names. A string is its own name.
    pub const fn keyed(mut self, field: &'static str) -> Schema {
        self.key = Some(field);
        self
    }

    /// Fills in the defaults of missing fields, and removes unknown fields.
    pub(crate) fn normalize(&self, value: &mut Value) {
        match (self.kind, value) {
            (Kind::List { item, .. }, Value::Array(items)) => {
                items.iter_mut().for_each(|value| item.normalize(value));
            }
            (Kind::Map { item, .. }, Value::Object(entries)) => {
                entries.values_mut().for_each(|value| item.normalize(value));
            }
            (Kind::Object { properties, defaults }, Value::Object(given)) => {
                let defaults = defaults();
                let mut known = Map::new();
                for Property { field, schema } in properties {
                    let found = field.value_in(given).filter(|value| !value.is_null());
                    if let Some(mut value) = found.or_else(|| defaults.get(field.name)).cloned() {
                        schema.normalize(&mut value);
                        known.insert(field.name.to_owned(), value);
                    }
                }
                *given = known;
            }
            _ => {}
        }
    }
}
