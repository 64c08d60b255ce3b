//! Tests single conditions on a message. Names mean what they mean in routes. Alarm rules use `readings`.

use std::borrow::Cow;

use fleetline_query::{Expression, Path, Row};
use serde_json::Value;

use crate::budget::within;
use crate::message::SystemField;
use crate::row::MessageRow;
use crate::{Inputs, Message};

/// A message whose body is parsed at most once, however many conditions read it.
pub struct Inspected<'a>(MessageRow<'a>);

/// Runs `work` on a message, within the budget of routes. `work` can run twice, and only its last result counts.
pub fn inspect<T>(message: &Message, inputs: Inputs<'_>, mut work: impl FnMut(&Inspected<'_>) -> T) -> T {
    within(inputs.parse_bytes_max, |budget| work(&Inspected(MessageRow::with(message, inputs, budget))))
}

/// Whether a path names something that the sender chooses: a part of the body, or an application property.
pub fn is_message_field(path: &Path) -> bool {
    let name = path.0.first().and_then(|root| root.strip_prefix('$'));
    name.is_none_or(|name| !name.eq_ignore_ascii_case("twin") && SystemField::named(name).is_none())
}

impl Inspected<'_> {
    /// Whether a condition is true. Returns `None` if it has read a body that can't be parsed.
    pub fn test(&self, condition: &Expression) -> Option<bool> {
        self.0.take_error();
        let holds = condition.holds(&self.0);
        (!self.0.take_error()).then_some(holds)
    }

    /// The value at a path, or `None` if it is undefined.
    pub fn field(&self, path: &Path) -> Option<Cow<'_, Value>> {
        self.0.field(path)
    }
}
