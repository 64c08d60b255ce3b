//! The feature level of `TO_UTC` with a date order, for the settings that contain expressions over messages.

use fleetline_types::Feature;
use serde_json::Value;

use crate::LevelRequirement;

/// A node of release 0.5.0 can't parse such an expression.
pub(super) const DATE_ORDERS: LevelRequirement = LevelRequirement {
    level: Feature::DateOrders.level(),
    feature: "date orders in TO_UTC",
    applies_to: has_date_order,
};

/// A date order is always a constant, so the text of its expression contains it.
fn has_date_order(value: &Value) -> bool {
    match value {
        Value::String(text) => {
            (text.contains("dayFirst") || text.contains("monthFirst"))
                && text.to_ascii_uppercase().contains("TO_UTC")
        }
        Value::Array(items) => items.iter().any(has_date_order),
        Value::Object(members) => members.values().any(has_date_order),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_call_with_a_date_order_needs_the_level() {
        let route = |select: &str| json!({ "routes": [{ "select": select }], "dateOrder": "dayFirst" });
        assert!(has_date_order(&route("to_utc($body.t, 'UTC', 'dayFirst') AS t")));
        assert!(!has_date_order(&route("TO_UTC($body.t, 'UTC') AS t")));
    }
}
