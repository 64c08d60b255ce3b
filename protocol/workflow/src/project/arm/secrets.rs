//! Keeps the secure parameters of a template out of the definition, which is stored with runs and shown to readers.
//!
//! Text that was computed from such a parameter becomes a secure workflow parameter, and the definition reads that. The
//! text can itself contain workflow expressions, so it is parsed, and only its literal parts are moved.

use std::collections::BTreeSet;

use fleetline_expression::arm::unique_string;
use fleetline_expression::syntax::{self, Expression, Operand, Text};
use fleetline_expression::{Object, Value};

/// Rewrites `value`, the result of the ARM expression `source`, and adds the new parameters to `secrets`.
pub(super) fn extract(value: &Value, source: &str, public: &BTreeSet<String>, secrets: &mut Object) -> Value {
    // The names depend only on the expression, so that the runs of an earlier version still find their values.
    Extractor { prefix: format!("$secret-{}", unique_string(source)), count: 0, source, public, secrets }
        .value(value)
}

struct Extractor<'a> {
    prefix: String,
    count: usize,
    source: &'a str,
    public: &'a BTreeSet<String>,
    secrets: &'a mut Object,
}

impl Extractor<'_> {
    fn value(&mut self, value: &Value) -> Value {
        match value {
            Value::Array(items) => items.iter().map(|item| self.value(item)).collect(),
            Value::Object(object) => {
                Value::object(object.iter().map(|(key, value)| (key, self.value(value))))
            }
            Value::String(text) if !text.is_empty() && !self.public.contains(&**text) => {
                self.text(text).into()
            }
            other => other.clone(),
        }
    }

    fn text(&mut self, text: &str) -> String {
        match syntax::parse_text(text) {
            Ok(Text::Interpolated(parts)) => parts.iter().map(|part| self.part(part)).collect(),
            Ok(Text::Whole(expression)) if expression.as_literal().is_none() => {
                format!("@{}", self.expression(&expression))
            }
            // A password can start with `@`.
            _ => format!("@{}", self.parameter(&text.into())),
        }
    }

    fn part(&mut self, part: &Expression) -> String {
        match part.as_literal().and_then(Value::as_str) {
            Some(text) if self.source.contains(text) && !text.contains('@') => text.to_owned(),
            _ => format!("@{{{}}}", self.expression(part)),
        }
    }

    fn expression(&mut self, expression: &Expression) -> String {
        let mut text = match &expression.operand {
            Operand::Literal(Value::String(text)) if self.source.contains(&format!("''{text}''")) => {
                format!("'{}'", text.replace('\'', "''"))
            }
            Operand::Literal(value) => self.parameter(value),
            Operand::Call(call) => {
                let arguments: Vec<String> =
                    call.arguments.iter().map(|argument| self.expression(argument)).collect();
                format!("{}({})", call.name, arguments.join(", "))
            }
        };
        for access in &expression.accesses {
            text += &format!("{}[{}]", if access.optional { "?" } else { "" }, self.expression(&access.key));
        }
        text
    }

    /// Stores the value, and returns the expression that reads it.
    fn parameter(&mut self, value: &Value) -> String {
        self.count += 1;
        let name = format!("{}-{}", self.prefix, self.count);
        let expression = format!("parameters('{name}')");
        self.secrets.insert(name, value.clone());
        expression
    }
}
