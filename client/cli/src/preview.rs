//! The preview that commands show before they change many devices, and the rates that they take.

use std::io::{IsTerminal, Write};

use fleetline_query::{Filter, Table};
use fleetline_saved::escape;
use fleetline_updates::plan::Rate;
use futures::TryStreamExt;
use serde_json::Value;

use crate::CliError;
use crate::rest::Rest;

/// A command asks before it changes more devices than this.
const UNASKED_MAX: u64 = 1000;

/// Says how many identities match a condition, and names three. Asks if there are many, unless `yes` is set.
///
/// `source` is `devices` or `devices.modules`.
pub(crate) async fn confirm(
    rest: &mut Rest,
    source: &str,
    condition: &str,
    yes: bool,
) -> Result<(), CliError> {
    let (count, text) = describe(rest, source, condition).await?;
    progress!("{text}");
    confirm_count(count, yes)
}

/// Asks if `count` devices are many, unless `yes` is set.
pub(crate) fn confirm_count(count: u64, yes: bool) -> Result<(), CliError> {
    if yes || count <= UNASKED_MAX { Ok(()) } else { ask() }
}

/// Asks whether to continue. Without a terminal, that is an error.
pub(crate) fn ask() -> Result<(), CliError> {
    if !std::io::stdin().is_terminal() {
        return Err(CliError::Usage(
            "nothing was changed: add --yes to confirm without a terminal".to_owned(),
        ));
    }
    // Nobody would answer a question that can't be shown.
    std::io::stderr().write_all(b"Continue? [y/N] ")?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CliError::Failed("nothing was changed".to_owned())),
    }
}

/// Asks only if all standard streams are terminals, so that a command that scripts use needs no new option.
pub(crate) fn ask_at_terminal() -> Result<(), CliError> {
    if is_at_terminal() { ask() } else { Ok(()) }
}

/// Whether all standard streams are terminals.
fn is_at_terminal() -> bool {
    std::io::stdin().is_terminal() && std::io::stdout().is_terminal() && std::io::stderr().is_terminal()
}

/// The number of matching identities, and a sentence about them.
async fn describe(rest: &mut Rest, source: &str, condition: &str) -> Result<(u64, String), CliError> {
    // The hub would report the position of an error in the whole query, instead of in the user's text.
    let table = if source == "devices" { Table::Devices } else { Table::Modules };
    Filter::parse_for(table, condition)
        .map_err(|error| CliError::Usage(format!("the condition is invalid: {error}")))?;
    let filter = if condition.trim() == "*" { String::new() } else { format!(" WHERE {condition}") };
    let count = rows(rest, &format!("SELECT COUNT() AS n FROM {source}{filter}")).await?[0]["n"]
        .as_u64()
        .unwrap_or(0);
    let (noun, fields) =
        if source == "devices" { ("device", "deviceId") } else { ("module", "deviceId, moduleId") };
    if count == 0 {
        return Ok((0, format!("no {noun} matches")));
    }
    let examples = rows(rest, &format!("SELECT TOP 3 {fields} FROM {source}{filter}")).await?;
    let names = examples.as_array().into_iter().flatten().map(identity).collect::<Vec<_>>().join(", ");
    let text = match count {
        1 => format!("1 {noun} matches: {names}"),
        2 | 3 => format!("{count} {noun}s match: {names}"),
        _ => format!("{count} {noun}s match, such as {names}"),
    };
    Ok((count, text))
}

/// All rows of a query. A slow query can have empty pages before its rows.
pub(crate) async fn rows(rest: &mut Rest, query: &str) -> Result<Value, CliError> {
    let rows: Vec<Value> = rest.client().query::<Value>(query).try_collect().await?;
    Ok(rows.into())
}

/// The device or module of a row.
pub(crate) fn identity(row: &Value) -> String {
    let ids: Vec<&str> = ["deviceId", "moduleId"].iter().filter_map(|name| row[name].as_str()).collect();
    escape::line(&ids.join("/")).into_owned()
}

/// Parses `500`, `500/s`, `2000/min` or `100/h` as devices per second.
pub(crate) fn parse_rate(text: &str) -> Result<f64, String> {
    Rate::try_from(text.to_owned()).map(|rate| rate.per_second())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_hub::{FakeHub, fake_response};

    #[tokio::test]
    async fn a_preview_counts_and_names_the_devices() {
        let examples = r#"[{"deviceId":"a"},{"deviceId":"b"},{"deviceId":"c"}]"#;
        let mut hub = FakeHub::start(vec![
            fake_response(200, r#"[{"n":12}]"#),
            fake_response(200, examples),
            fake_response(200, r#"[{"n":0}]"#),
        ])
        .await;
        let mut rest = hub.rest();
        let preview = describe(&mut rest, "devices", "tags.a = 1").await.unwrap();
        assert_eq!(preview, (12, "12 devices match, such as a, b, c".to_owned()));
        assert_eq!(describe(&mut rest, "devices.modules", "*").await.unwrap().1, "no module matches");
        let invalid = describe(&mut rest, "devices", "tags.a = 1 AND colour = 2").await.unwrap_err();
        assert!(invalid.to_string().contains("line 1, column 16"), "{invalid}");
        for query in [
            "SELECT COUNT() AS n FROM devices WHERE tags.a = 1",
            "SELECT TOP 3 deviceId FROM devices WHERE tags.a = 1",
            "SELECT COUNT() AS n FROM devices.modules",
        ] {
            assert_eq!(hub.asked().await.json()["query"], query);
        }
    }

    #[tokio::test]
    async fn rows_behind_an_empty_page_are_found() {
        let empty = fake_response(200, "[]").with("x-ms-continuation", "t");
        let hub = FakeHub::start(vec![empty, fake_response(200, "[7]")]).await;
        assert_eq!(rows(&mut hub.rest(), "SELECT").await.unwrap().to_string(), "[7]");
    }

    #[test]
    fn rates() {
        assert_eq!(["5", "0.5/s", "120/min", "1800/h"].map(parse_rate), [Ok(5.0), Ok(0.5), Ok(2.0), Ok(0.5)]);
        for text in ["", "0", "-1/s", "5/d", "NaN", "inf/s"] {
            assert!(parse_rate(text).is_err(), "{text}");
        }
    }
}
