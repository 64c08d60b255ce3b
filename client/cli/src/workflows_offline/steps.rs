//! Prints the steps of a run, for `workflows run` and `workflows show`.

use serde_json::Value;

use crate::table::{cell, facts, items};

/// A paragraph for each step. Each starts with two line breaks.
pub(crate) fn steps_text<'a>(steps: impl Iterator<Item = &'a Value>) -> String {
    let mut text = String::new();
    for step in steps {
        let indexes: Vec<String> =
            items(&step["repetitionIndexes"]).map(|index| format!("[{}]", index["itemIndex"])).collect();
        text += &format!("\n\n{}{}: {}", cell(&step["name"]), indexes.concat(), cell(&step["status"]));
        let retries = items(&step["retryHistory"]).count();
        let data = |name: &str| {
            if step[format!("{name}Hidden")] == true { "(hidden)".to_owned() } else { cell(&step[name]) }
        };
        let lines = facts([
            ("  inputs", data("inputs")),
            ("  outputs", data("outputs")),
            ("  retries", if retries == 0 { String::new() } else { retries.to_string() }),
            (
                "  cause",
                items(&step["retryHistory"])
                    .last()
                    .map(|last| error_text(&last["error"]))
                    .unwrap_or_default(),
            ),
            ("  error", error_text(&step["error"])),
        ]);
        text += format!("\n{lines}").trim_end();
    }
    text
}

/// The code and the message of an error, or nothing for null.
pub(crate) fn error_text(error: &Value) -> String {
    let parts = ["code", "message"].into_iter().filter_map(|name| error.get(name));
    parts.map(cell).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_step_shows_the_cause_of_its_last_retry() {
        let attempt = |code| json!({"error": {"code": code, "message": "why"}});
        let step = json!({"name": "Call", "status": "Succeeded", "retryHistory": [attempt("BadGateway"), attempt("Interrupted")]});
        assert_eq!(
            steps_text([&step].into_iter()),
            "\n\nCall: Succeeded\n  retries  2\n  cause    Interrupted: why"
        );
    }
}
