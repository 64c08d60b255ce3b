//! [`Setting`], the declaration of one hub setting.

use std::marker::PhantomData;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::form::Form;
use crate::help::FieldHelp;
use crate::problem::Problem;
use crate::schema::Schema;
use crate::{migration, placeholders, short_keys, url_credentials};

/// The declaration of a hub setting whose value deserializes into `T`.
#[derive(derive_more::Debug)]
#[debug("Setting({name:?})")]
pub struct Setting<T = Value> {
    /// The name under which the setting is stored. It is always accepted in `/hub/settings/{name}`.
    pub name: &'static str,
    /// The purpose of the setting, in one line.
    pub purpose: &'static str,
    /// The structure of its value.
    pub form: Form,
    /// Further information for users.
    pub remarks: &'static str,
    /// A value as JSON, without secrets.
    pub example: &'static str,
    rules: Rules,
    value_type: PhantomData<fn() -> T>,
}

/// The private part of a declaration, which doesn't depend on the type of the value.
#[derive(Clone, Copy)]
struct Rules {
    documented_name: &'static str,
    schema: Schema,
    check: fn(&Value, &mut Vec<Problem>),
    check_change: fn(&Value, &Value, &mut Vec<Problem>),
    check_defects: fn(&Value, &Value, &mut Vec<Problem>),
    on_write: fn(&mut Value, &Value),
    levels: [Option<LevelRequirement>; LEVEL_REQUIREMENTS_MAX],
    initial: Option<&'static str>,
    is_verbatim: bool,
}

/// The most calls of [`Setting::needs_level`] for one setting.
const LEVEL_REQUIREMENTS_MAX: usize = 4;

/// The feature level that a cluster must have before it stores some values of a setting, because older nodes would ignore them.
#[derive(Clone, Copy, Debug)]
pub struct LevelRequirement {
    /// The feature level.
    pub level: u32,
    /// The feature in the plural, for the error message, such as "deny rules".
    pub feature: &'static str,
    /// Whether a valid value uses the feature.
    pub applies_to: fn(&Value) -> bool,
}

impl<T> Clone for Setting<T> {
    fn clone(&self) -> Setting<T> {
        *self
    }
}

impl<T> Copy for Setting<T> {}

/// Declaring a setting.
impl<T> Setting<T> {
    /// Declares a setting. `purpose` is one line without a full stop.
    pub const fn new(name: &'static str, purpose: &'static str, schema: Schema) -> Setting<T> {
        let rules = Rules {
            documented_name: name,
            schema,
            check: |_, _| {},
            check_change: |_, _, _| {},
            check_defects: |_, _, _| {},
            on_write: |_, _| {},
            levels: [None; LEVEL_REQUIREMENTS_MAX],
            initial: None,
            is_verbatim: false,
        };
        Setting {
            name,
            purpose,
            form: schema.form,
            remarks: "",
            example: "{}",
            rules,
            value_type: PhantomData,
        }
    }

    /// Adds a second name, which the manual and the tools use instead of the stored name.
    pub const fn documented_as(mut self, name: &'static str) -> Setting<T> {
        self.rules.documented_name = name;
        self
    }

    /// Sets [`Setting::remarks`].
    pub const fn with_remarks(mut self, remarks: &'static str) -> Setting<T> {
        self.remarks = remarks;
        self
    }

    /// Sets [`Setting::example`].
    pub const fn with_example(mut self, example: &'static str) -> Setting<T> {
        self.example = example;
        self
    }

    /// Adds a check across fields. It also runs on values that don't match the schema.
    pub const fn with_check(mut self, check: fn(&Value, &mut Vec<Problem>)) -> Setting<T> {
        self.rules.check = check;
        self
    }

    /// Adds a check of a new value against the stored value, which is its second argument. It refuses deletions that would grant access.
    pub const fn with_change_check(mut self, check: fn(&Value, &Value, &mut Vec<Problem>)) -> Setting<T> {
        self.rules.check_change = check;
        self
    }

    /// Adds a check for [`Setting::defects`]. It skips the entries that its second argument has too.
    pub const fn with_defect_check(mut self, check: fn(&Value, &Value, &mut Vec<Problem>)) -> Setting<T> {
        self.rules.check_defects = check;
        self
    }

    /// Adjusts a valid value before it is stored. The second argument of `adjust` is the current value.
    pub const fn on_write(mut self, adjust: fn(&mut Value, &Value)) -> Setting<T> {
        self.rules.on_write = adjust;
        self
    }

    /// Refuses some values below a feature level. Each call adds a requirement.
    pub const fn needs_level(mut self, requirement: LevelRequirement) -> Setting<T> {
        let mut index = 0;
        while self.rules.levels[index].is_some() {
            index += 1;
        }
        self.rules.levels[index] = Some(requirement);
        self
    }

    /// Sets the JSON that a new hub stores. Hubs from earlier releases keep the defaults.
    pub const fn in_new_hubs(mut self, value: &'static str) -> Setting<T> {
        self.rules.initial = Some(value);
        self
    }

    /// Stores and returns values as they were written, with unknown fields and without added defaults.
    pub const fn verbatim(mut self) -> Setting<T> {
        self.rules.is_verbatim = true;
        self
    }

    /// The same declaration without its Rust type, for [`crate::SETTINGS`].
    pub const fn untyped(self) -> Setting {
        let Setting { name, purpose, form, remarks, example, rules, .. } = self;
        Setting { name, purpose, form, remarks, example, rules, value_type: PhantomData }
    }
}

/// Using a setting.
impl<T> Setting<T> {
    /// The name that the manual and the tools use.
    pub fn documented_name(&self) -> &'static str {
        self.rules.documented_name
    }

    pub(crate) fn schema(&self) -> Schema {
        self.rules.schema
    }

    /// The JSON that a new hub stores, if any.
    pub fn initial_value(&self) -> Option<&'static str> {
        self.rules.initial
    }

    /// The fields in which a new hub differs from the defaults, which are the behavior of an earlier release. A file that omits
    /// such a field must leave it unchanged.
    pub fn compatibility_switches(&self) -> Vec<String> {
        let initial =
            self.initial_value().and_then(|text| serde_json::from_str::<Map<String, Value>>(text).ok());
        initial.into_iter().flatten().map(|(name, _)| name).collect()
    }

    /// Deserializes the stored bytes. A setting that was never stored, or was cleared, is empty and has its default.
    ///
    /// # Errors
    /// The bytes don't match `T`. A later release may have written them.
    pub fn decode(&self, stored: &[u8]) -> Result<T, serde_json::Error>
    where
        T: DeserializeOwned + Default,
    {
        if stored.is_empty() {
            Ok(T::default())
        } else {
            serde_json::from_slice(&migration::current(self.name, stored))
        }
    }

    /// The stored bytes as the REST API returns them, with the defaults of missing fields. A verbatim setting without a
    /// value is `null`.
    pub fn to_json(&self, stored: &[u8]) -> Value {
        match serde_json::from_slice::<Map<String, Value>>(&migration::current(self.name, stored)) {
            Ok(object) => self.normalized(object.into()),
            // With `{}`, the required fields would count as missing already, and a first value could omit them.
            Err(_) if self.rules.is_verbatim => Value::Null,
            Err(_) => self.normalized(Map::new().into()),
        }
    }

    /// The value to store when a user replaces `current` with `value`, which has no [`Setting::new_problems`].
    pub fn to_stored(&self, mut value: Value, current: &Value) -> Value {
        self.restore_omitted(&mut value, current);
        let mut value = self.normalized(value);
        (self.rules.on_write)(&mut value, current);
        value
    }

    fn normalized(&self, mut value: Value) -> Value {
        if !self.rules.is_verbatim {
            self.rules.schema.normalize(&mut value);
        }
        value
    }

    /// The requirement that keeps a cluster at this feature level from storing the value, if any.
    pub fn unmet_level(&self, value: &Value, level: u32) -> Option<LevelRequirement> {
        self.rules
            .levels
            .into_iter()
            .flatten()
            .find(|required| level < required.level && (required.applies_to)(value))
    }

    /// Converts the booleans, durations and sizes that a user has written as text. Call it before validating the value.
    pub fn parse_texts(&self, value: &mut Value) {
        self.rules.schema.parse_texts(value);
    }

    /// All validation errors of a value.
    pub fn problems(&self, value: &Value) -> Vec<Problem> {
        let mut out = Vec::new();
        self.rules.schema.validate(value, "", &mut out);
        // This check runs even after schema errors, because the stored value may have those errors too.
        (self.rules.check)(value, &mut out);
        out
    }

    /// The validation errors that the stored value doesn't have already. A field that an earlier release accepted therefore doesn't
    /// block changes to other fields. New signing keys must also be long enough, and new URLs must have their credentials.
    /// No deletion may lift a restriction, and no change may add one of the [`Setting::defects`].
    pub fn new_problems(&self, value: &Value, stored: &Value) -> Vec<Problem> {
        let known = self.problems(stored);
        let is_new = |problem: &Problem| !known.iter().any(|known| known.is_like(problem));
        let mut problems: Vec<Problem> = self.problems(value).into_iter().filter(is_new).collect();
        problems.extend(self.new_short_keys(value, stored));
        let known = url_credentials::problems(&self.rules.schema, stored);
        let hidden = url_credentials::problems(&self.rules.schema, value);
        problems.extend(hidden.into_iter().filter(|problem| !known.contains(problem)));
        problems.extend(placeholders::new_problems(self.name, &self.rules.schema, value, stored));
        self.rules.schema.report_emptied(value, stored, "", &mut problems);
        (self.rules.check_change)(value, stored, &mut problems);
        (self.rules.check_defects)(value, stored, &mut problems);
        problems
    }

    /// The parts of a stored value that can't work as they are written. Only an earlier release can have stored them.
    pub fn defects(&self, value: &Value) -> Vec<Problem> {
        let found = placeholders::find(self.name, &self.rules.schema, value);
        let mut defects: Vec<Problem> = found.into_iter().map(|(problem, _)| problem).collect();
        (self.rules.check_defects)(value, &Value::Null, &mut defects);
        defects
    }

    /// The errors among [`Setting::new_problems`] that refuse a short signing key.
    pub fn new_short_keys(&self, value: &Value, stored: &Value) -> Vec<Problem> {
        short_keys::problems(&self.rules.schema, value, stored)
    }

    /// The paths of the signing keys that are shorter than the minimum for new keys.
    pub fn short_keys(&self, value: &Value) -> Vec<String> {
        short_keys::find(&self.rules.schema, value).into_iter().map(|(path, _)| path).collect()
    }

    /// The value without its secrets. A credential inside a URL or a header is replaced by [`url_credentials::REDACTED`].
    pub fn without_keys(&self, value: &Value) -> Value {
        let mut value = value.clone();
        self.rules.schema.remove_secrets(&mut value);
        value
    }

    /// Whether a top-level field restricts access, so that only an explicit value may change it.
    pub fn is_restriction(&self, field: &str) -> bool {
        self.rules.schema.has_restriction(field)
    }

    /// Fills in the omitted restrictions and the redacted credentials from `stored`.
    pub fn restore_omitted(&self, value: &mut Value, stored: &Value) {
        self.rules.schema.keep_restrictions(value, stored);
        self.rules.schema.restore_redacted(value, stored);
    }

    /// Does [`Setting::restore_omitted`], and fills in omitted secrets. Required secrets that aren't stored come from `draw`, and
    /// their paths are returned.
    pub fn complete(
        &self,
        value: &mut Value,
        stored: &Value,
        draw: &mut dyn FnMut() -> String,
    ) -> Vec<String> {
        self.restore_omitted(value, stored);
        let mut generated = Vec::new();
        self.rules.schema.restore_secrets(value, stored, "", &mut |path| {
            generated.push(path);
            draw()
        });
        generated
    }

    /// The documentation of all fields, in the order of their declaration.
    pub fn fields(&self) -> Vec<FieldHelp> {
        let mut out = Vec::new();
        self.rules.schema.list_fields(0, "", &mut out);
        out
    }

    /// The JSON Schema of the value.
    pub fn json_schema(&self) -> Value {
        let mut schema = self.rules.schema.json_schema();
        let mut description = format!("{}. {}", self.purpose, self.remarks);
        if let Some(first) = description.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        schema["title"] = self.documented_name().into();
        schema["description"] = description.trim_end().into();
        // A setting with required fields has no default.
        if schema.get("required").is_none() {
            schema["default"] = self.to_json(b"");
        }
        schema
    }
}
