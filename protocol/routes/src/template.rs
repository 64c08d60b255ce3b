//! [`Template`], which makes a name such as a topic from an output.

pub(crate) mod webhook;

use std::borrow::Cow;
use std::cell::OnceCell;

use fleetline_query::{Expression, JsonText, Path, Row, TemplatePart, TextTemplate, shown};
use fleetline_topics::message::LONG_TOPIC_BYTES_MAX;
use serde_json::Value;

use crate::body::{BodyError, reserve};
use crate::budget::{Budget, VALUE, within};
use crate::message::into_text;
use crate::output::PAYLOAD;
use crate::row::MessageRow;
use crate::setting::parse_template;
use crate::{InvalidRule, Output};

/// The longest result of a template that isn't a topic, in bytes.
const RENDERED_BYTES_MAX: usize = 4096;

/// A text with values of an output, such as `alarms/${site}/${$connectionDeviceId}`.
///
/// A plain name is a selected field, an enrichment or an application property, in that order. A name that `select` declares
/// is never a property. Names with `$` are those of conditions, and `$body` is what the route has decoded.
#[derive(Clone, Debug)]
pub struct Template {
    text: TextTemplate,
}

impl Template {
    /// Parses a template.
    ///
    /// # Errors
    /// For invalid syntax, with its position.
    pub fn parse(text: &str) -> Result<Template, InvalidRule> {
        let text = parse_template(text).map_err(|error| InvalidRule(error.to_string()))?;
        Ok(Template { text })
    }

    /// The text for an output. The caller must escape it for its destination.
    ///
    /// # Errors
    /// A value is not a string, number or boolean, or the result is too long.
    pub fn render(&self, output: &Output) -> Result<String, String> {
        self.fill(output, RENDERED_BYTES_MAX, |_, _| Ok(()))
    }

    /// The MQTT topic for an output. A value stays within its topic level, so a sender can't choose another subtree. Only
    /// `${$topic}` inserts several levels.
    ///
    /// # Errors
    /// As [`Template::render`], and if the result isn't a topic that clients may publish to.
    pub fn render_topic(&self, output: &Output) -> Result<String, String> {
        let topic = self.fill(output, LONG_TOPIC_BYTES_MAX, |expression, value| {
            let is_topic = expression.text().trim().eq_ignore_ascii_case("$topic");
            let is_forbidden = |c: char| c == '+' || c == '#' || c.is_control() || (c == '/' && !is_topic);
            if value.contains(is_forbidden) {
                return Err(format!(
                    "{} contains / + # or a control character, so it can't be a topic level",
                    named(expression)
                ));
            }
            Ok(())
        })?;
        if topic.is_empty() || topic.starts_with('$') {
            return Err(format!("the topic \"{}\" must not be empty or begin with $", shown(&topic)));
        }
        Ok(topic)
    }

    fn fill(
        &self,
        output: &Output,
        bytes_max: usize,
        check: impl Fn(&Expression, &str) -> Result<(), String>,
    ) -> Result<String, String> {
        within(output.parse_bytes_max, |budget| {
            let row = OutputRow::new(output, budget);
            self.fill_row(&row, bytes_max, &check)
        })
    }

    fn fill_row(
        &self,
        row: &OutputRow<'_>,
        bytes_max: usize,
        check: &impl Fn(&Expression, &str) -> Result<(), String>,
    ) -> Result<String, String> {
        let mut rendered = String::new();
        for part in self.text.parts() {
            match part {
                TemplatePart::Text(text) => rendered.push_str(text),
                TemplatePart::Value(expression) => {
                    let (converted, value) = (check_conversions(expression, row), text_of(expression, row));
                    row.message.budget.check()?;
                    if let Some(error) = row.message.decode_error() {
                        return Err(unreadable(error));
                    }
                    converted?;
                    let value = value
                        .ok_or_else(|| format!("{} is not a string, number or boolean", named(expression)))?;
                    check(expression, &value)?;
                    rendered.push_str(&value);
                }
            }
            if rendered.len() > bytes_max {
                return Err(format!("the template's result has more than {bytes_max} bytes"));
            }
        }
        Ok(rendered)
    }
}

/// The text of a string, number or boolean.
fn text_of<'a>(expression: &'a Expression, row: &'a dyn Row) -> Option<Cow<'a, str>> {
    if let Some(original) = expression.original(row) {
        return original.unquoted();
    }
    let value = expression.value(row)?.into_owned();
    (value.is_string() || value.is_number() || value.is_boolean()).then(|| Cow::Owned(into_text(value)))
}

fn check_conversions(expression: &Expression, row: &dyn Row) -> Result<(), String> {
    expression.check(row).map_err(|cause| format!("the template {cause}"))
}

fn unreadable(error: &BodyError) -> String {
    format!("the template reads the body, but {error}")
}

fn named(expression: &Expression) -> String {
    format!("the value of ${{{}}}", shown(expression.text()))
}

struct OutputRow<'a> {
    output: &'a Output,
    selected: OnceCell<Option<Value>>,
    original: OnceCell<Option<JsonText>>,
    message: MessageRow<'a>,
}

impl<'a> OutputRow<'a> {
    fn new(output: &'a Output, budget: &'a Budget) -> OutputRow<'a> {
        OutputRow {
            output,
            message: MessageRow::of_output(output, budget),
            selected: OnceCell::new(),
            original: OnceCell::new(),
        }
    }

    /// A selected field or an enrichment.
    fn own_field(&self, path: &Path) -> Option<Cow<'_, Value>> {
        if path.0.first()?.starts_with('$') {
            return None;
        }
        let selected = self.selected.get_or_init(|| {
            let text = self.output.selected.as_ref()?;
            reserve(text, &VALUE, self.message.budget).ok()?;
            serde_json::from_slice(text).ok()
        });
        if let Some(value) = selected.as_ref().and_then(|selected| path.find(selected)) {
            return Some(Cow::Borrowed(value));
        }
        Some(Cow::Owned(self.output.enrichment(&path.to_string())?.into()))
    }

    /// The path in the message for a name that is neither a selected value nor an enrichment. `None` if `select` declares it.
    fn message_path<'p>(&self, path: &'p Path) -> Option<Cow<'p, Path>> {
        let (root, names) = path.0.split_first()?;
        if root.starts_with('$') {
            return Some(Cow::Borrowed(path));
        }
        // The name of a property can contain dots.
        let whole = path.to_string();
        if self.output.declared.iter().any(|name| name == root || *name == whole) {
            return None;
        }
        if root == PAYLOAD && !names.is_empty() && self.output.message.property(&whole).is_none() {
            return Some(Cow::Owned(Path([&["$body".to_owned()], names].concat())));
        }
        Some(Cow::Borrowed(path))
    }
}

impl Row for OutputRow<'_> {
    fn field(&self, path: &Path) -> Option<Cow<'_, Value>> {
        self.own_field(path).or_else(|| self.message.field(&*self.message_path(path)?))
    }

    fn indexed_field(&self, path: &Path) -> Option<Cow<'_, Value>> {
        self.own_field(path).or_else(|| self.message.indexed_field(&*self.message_path(path)?))
    }

    fn original(&self, path: &Path) -> Option<&JsonText> {
        if path.0.first()?.starts_with('$') {
            return self.message.original(path);
        }
        let selected =
            self.original.get_or_init(|| self.message.parse_original(self.output.selected.as_ref()?));
        let own = selected.as_ref().and_then(|selected| selected.find(&path.0));
        own.or_else(|| self.message.original(&*self.message_path(path)?))
    }
}
