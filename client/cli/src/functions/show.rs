//! Formats the status, keys and logs of function apps for the terminal.

use std::net::IpAddr;
use std::time::{SystemTime, UNIX_EPOCH};

use fleetline_iothub::time::format_time;
use fleetline_saved::escape;
use serde_json::Value;

use crate::hub::HTTPS_PORT;

/// The table of all apps.
pub(super) fn list(answer: &Value) -> Option<String> {
    let apps = answer["apps"].as_array().filter(|apps| !apps.is_empty())?;
    let mut lines = vec![row(&["app", "version", "worker", "functions", "deployed"])];
    for app in apps {
        let deployed = time(&app["deployedMs"]);
        let cells = [&app["name"], &app["activeVersion"], &app["worker"], &app["functions"]].map(cell);
        lines.push(row(&[&cells[0], &cells[1], &cells[2], &cells[3], &deployed]));
    }
    Some(lines.join("\n"))
}

fn row(cells: &[&str; 5]) -> String {
    format!("{:<24} {:>7}  {:<8} {:>9}  {}", cells[0], cells[1], cells[2], cells[3], cells[4])
}

/// One app: its functions, its versions, where it runs.
pub(super) fn status(app: &Value) -> String {
    let mut lines =
        vec![format!("{}, version {}", cell(&app["name"]), cell(&app["activeVersion"])), String::new()];
    let functions = || app["functions"].as_array().into_iter().flatten();
    let width = |field: &str, least: usize| {
        functions().map(|function| cell(&function[field]).chars().count()).fold(least, usize::max)
    };
    let widths = [width("name", 24), width("trigger", 16)];
    lines.push(function_row(
        widths,
        &["function", "trigger", "state", "calls", "failed", "p50 ms", "p99 ms", "lag", "instances"],
    ));
    for function in functions() {
        let of = |name: &str| cell(&function[name]);
        let instances = format!("{}/{}", of("instances"), of("desiredInstances"));
        let cells = [
            &of("name"),
            &of("trigger"),
            &of("state"),
            &of("invocations"),
            &of("failures"),
            &of("p50Ms"),
            &of("p99Ms"),
            &of("lag"),
            &instances,
        ];
        lines.push(function_row(widths, &cells.map(|cell| cell.as_str())));
        lines.extend(remarks(&cell(&app["name"]), function));
    }
    lines.push(String::new());
    for version in app["versions"].as_array().into_iter().flatten().rev() {
        let is_active = version["version"] == app["activeVersion"];
        lines.push(format!(
            "version {:<4} {}  {:>9} bytes  {}{}",
            cell(&version["version"]),
            time(&version["deployedMs"]),
            cell(&version["bytes"]),
            cell(&version["worker"]),
            if is_active { "  (active)" } else { "" }
        ));
    }
    for node in app["nodes"].as_array().into_iter().flatten() {
        let worker = cell(&node["worker"]);
        let starts = cell(&node["coldStarts"]);
        let draining =
            if node["draining"] == true { "; a replaced worker is finishing its invocations" } else { "" };
        lines.push(format!(
            "node {:<7} worker {worker}, started {starts} times{draining}",
            cell(&node["node"])
        ));
    }
    lines.join("\n")
}

fn function_row([name_width, trigger_width]: [usize; 2], cells: &[&str; 9]) -> String {
    let [name, trigger, state, calls, failed, p50, p99, lag, instances] = cells;
    format!(
        "{name:<name_width$} {trigger:<trigger_width$} {state:<9} {calls:>9} {failed:>7} {p50:>8} {p99:>8} {lag:>7} {instances:>9}"
    )
}

/// Extra lines about a function: its URL, why it cannot run, and its last error.
fn remarks(app: &str, function: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    let mut remark = |title: &str, name: &str| {
        if let Some(text) = function[name].as_str() {
            lines.push(format!("  {title}: {}", escape::indented(text)));
        }
    };
    remark("path", "url");
    remark("can't run", "reason");
    remark("last error", "lastError");
    if function["poison"].as_u64().is_some_and(|count| count > 0) {
        lines.push(format!(
            "  gave up {} records (see `fleetline dead-letter list function:{app}.{}`)",
            function["poison"],
            cell(&function["name"])
        ));
    }
    if let Some(count) = function["refusedEffects"].as_u64().filter(|count| *count > 0) {
        lines.push(format!("  the hub rejected {count} outputs (see the app's log and its dead letters)"));
    }
    lines
}

/// The URLs of an app's HTTP functions, on a hub with this host name and HTTPS port. They have the app's own host name, because
/// the scripts of a page below `/apps/APP` can't call functions.
pub(super) fn urls(app: &Value, host: &str, port: u16) -> Option<String> {
    let name = cell(&app["name"]);
    let port = if port == HTTPS_PORT { String::new() } else { format!(":{port}") };
    let has_own_host = host.trim_matches(['[', ']']).parse::<IpAddr>().is_err();
    let (below_hub, mut text) = (format!("/apps/{name}"), String::new());
    let base = if has_own_host { format!("{name}.{host}{port}") } else { format!("{host}{port}{below_hub}") };
    for function in app["functions"].as_array()?.iter().filter(|function| function["state"] == "enabled") {
        if let Some(path) = function["url"].as_str().and_then(|url| url.strip_prefix(&below_hub)) {
            text.push_str(&format!("\n{}: https://{base}{}", cell(&function["name"]), escape::line(path)));
        }
    }
    if text.is_empty() {
        return None;
    }
    // Browsers and curl resolve all names below `localhost` themselves.
    if has_own_host && host != "localhost" {
        text.push_str(&format!(
            "\n{name}.{host} needs a DNS record that leads to the hub. Programs can also use https://{host}{port}{below_hub}."
        ));
    }
    Some(text)
}

/// Reasons of functions that can't run.
pub(super) fn broken(app: &Value) -> Vec<String> {
    let functions = app["functions"].as_array().into_iter().flatten();
    functions
        .filter(|function| function["state"] == "broken")
        .map(|function| format!("{}: {}", cell(&function["name"]), cell(&function["reason"])))
        .collect()
}

/// The keys of an app: `master`, `host.NAME`, `FUNCTION.NAME`.
pub(super) fn keys(answer: &Value) -> Vec<String> {
    let mut lines = vec![format!("_master  {}", cell(&answer["master"]))];
    lines.extend(answer.get("durable").map(|key| format!("durabletask_extension  {}", cell(key))));
    let named = |value: &Value, prefix: &str| -> Vec<String> {
        let map = value.as_object().into_iter().flatten();
        map.map(|(name, key)| format!("{prefix}{name}  {}", cell(key))).collect()
    };
    lines.extend(named(&answer["host"], ""));
    for (function, of) in answer["functions"].as_object().into_iter().flatten() {
        lines.extend(named(of, &format!("{function}/")));
    }
    lines
}

/// A line of a log.
pub(super) fn log_line(line: &Value) -> String {
    let function = line["function"].as_str().filter(|name| !name.is_empty()).unwrap_or("host");
    format!(
        "{} n{} {:<11} {function}: {}",
        time(&line["atMs"]),
        cell(&line["node"]),
        cell(&line["level"]),
        escape::indented(line["message"].as_str().unwrap_or_default())
    )
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => escape::indented(text),
        other => other.to_string(),
    }
}

fn time(ms: &Value) -> String {
    match ms.as_u64() {
        // To the second.
        Some(ms) => format!("{}Z", format_time(ms).chars().take(19).collect::<String>()),
        None => "-".to_owned(),
    }
}

/// Seconds since 1970.
pub(crate) fn now_secs() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn words(line: &str) -> Vec<&str> {
        line.split_whitespace().collect()
    }

    /// Apps in a table; none is nothing.
    #[test]
    fn lists() {
        let apps = json!({"apps": [{"name": "alarm", "activeVersion": 3, "worker": "python",
            "deployedMs": 951_827_445_250u64, "functions": 1}, {"name": "b", "worker": null}]});
        let shown = list(&apps).unwrap();
        let lines: Vec<&str> = shown.lines().collect();
        assert_eq!(words(lines[1]), ["alarm", "3", "python", "1", "2000-02-29T12:30:45Z"]);
        assert_eq!(words(lines[2]), ["b", "-", "-", "-", "-"]);
        assert_eq!(list(&json!({"apps": []})), None);
    }

    /// A status names functions with their numbers, what is wrong with them, and versions, newest first.
    #[test]
    fn statuses() {
        let app = json!({"name": "alarm", "activeVersion": 2,
            "versions": [{"version": 1, "bytes": 10, "worker": "python"}, {"version": 2, "bytes": 12}],
            "nodes": [{"node": 1, "worker": "running", "coldStarts": 4, "draining": true}],
            "functions": [{"name": "f", "trigger": "eventHubTrigger", "state": "enabled", "invocations": 7,
                "failures": 1, "p50Ms": 1.5, "p99Ms": 20.0, "lag": 0, "instances": 1, "desiredInstances": 1,
                "poison": 2, "lastError": "boom\u{1b}[31m"},
                {"name": "g", "state": "broken", "reason": "no such binding", "url": "/apps/alarm/api/g"}]});
        let shown = status(&app);
        let lines: Vec<&str> = shown.lines().collect();
        assert_eq!(words(lines[3]), ["f", "eventHubTrigger", "enabled", "7", "1", "1.5", "20.0", "0", "1/1"]);
        assert_eq!(lines[4], "  last error: boom\\u001b[31m");
        assert!(
            lines[5].contains("gave up 2 records (see `fleetline dead-letter list function:alarm.f`)"),
            "{shown}"
        );
        assert!(shown.contains("  path: /apps/alarm/api/g\n  can't run: no such binding\n"), "{shown}");
        assert!(shown.find("version 2").unwrap() < shown.find("version 1").unwrap(), "{shown}");
        assert!(shown.contains("(active)") && shown.contains("started 4 times; a replaced worker"));
        assert_eq!(broken(&app), ["g: no such binding"]);
    }

    #[test]
    fn long_names_and_triggers_widen_their_columns() {
        let shown = status(&json!({"functions": [
            {"name": "f", "trigger": "orchestrationTrigger", "state": "enabled"},
            {"name": "g".repeat(30), "trigger": "httpTrigger", "state": "enabled"}]}));
        let starts: Vec<usize> =
            shown.lines().filter_map(|line| line.find("state").or(line.find("enabled"))).collect();
        assert_eq!(starts, [52; 3], "{shown}");
    }

    #[test]
    fn keys_and_lines() {
        let all = json!({"master": "m", "host": {"default": "h"}, "functions": {"f": {"default": "k"}}});
        assert_eq!(keys(&all), ["_master  m", "default  h", "f/default  k"]);
        let line = json!({"atMs": 951_827_445_250u64, "node": 2, "level": "warning", "function": "",
            "message": "a\u{7}b\nc"});
        assert_eq!(log_line(&line), "2000-02-29T12:30:45Z n2 warning     host: a\\u0007b\n    c");
    }
}
