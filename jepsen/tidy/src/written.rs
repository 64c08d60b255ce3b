//! Parts of documents that are written from the source, so that the manual can't say anything else.
//!
//! Such a part stands between two marks, of which the first one says what is to be there:
//!
//! ```text
//! <!-- source: options -->                                options of a node
//! <!-- source: metrics -->                                metrics of a node
//! <!-- source: error-codes -->                            error codes of the IoT Hub protocols
//! <!-- source: settings -->                               the list of hub settings
//! <!-- source: setting policies -->                       the fields of a hub setting
//! <!-- source: hub-file -->                               the sections of a hub file
//! <!-- source: numbers protocol/iothub/src/limits.rs -->  public constants of a file
//! <!-- end -->
//! ```
//!
//! A file is named by the end of its path, so that it may move. `cargo run -p fleetline-tidy -- write`
//! writes all parts (`main.rs`), and a test fails while one of them differs.

use std::fmt::Write as _;

use fleetline_config::NodeConfig;
use fleetline_settings::hub_file::{is_setting, sections};
use fleetline_settings::{FieldHelp, SETTINGS, Setting};
use fleetline_telemetry::definitions::DEFINITIONS;

use crate::{Problem, error_codes, items};

const BEGIN: &str = "<!-- source: ";
const END: &str = "<!-- end -->";

/// Path and text of each source file.
pub type Sources = [(String, String)];

/// The document with all parts as the source has them now.
///
/// # Errors
/// A mark that can't be followed.
pub fn render(path: &str, text: &str, sources: &Sources) -> Result<String, Problem> {
    let mut out = String::with_capacity(text.len());
    let mut lines = (1..).zip(text.lines());
    while let Some((number, line)) = lines.next() {
        out.push_str(line);
        out.push('\n');
        let Some(asked) = line.strip_prefix(BEGIN).and_then(|rest| rest.strip_suffix(" -->")) else {
            continue;
        };
        let wrong = |message: String| Problem::new(path, number, message);
        let part = part(asked, sources).map_err(wrong)?;
        lines.find(|(_, line)| *line == END).ok_or_else(|| wrong(format!("no {END} behind it")))?;
        _ = write!(out, "\n{part}\n{END}\n");
    }
    Ok(out)
}

/// Problems of a document whose parts differ from the source.
pub fn check(path: &str, text: &str, sources: &Sources) -> Vec<Problem> {
    match render(path, text, sources) {
        Ok(rendered) if rendered == text => Vec::new(),
        Ok(rendered) => {
            let same = rendered.lines().zip(text.lines()).take_while(|(new, old)| new == old).count();
            let message = "differs from the source: cargo run -p fleetline-tidy -- write";
            vec![Problem::new(path, same + 1, message)]
        }
        Err(problem) => vec![problem],
    }
}

/// Pages on which every name with an underscore in backticks is an option or a metric.
const OPERATORS: &[&str] = &[
    "start/install",
    "start/quick-start",
    "devices/diagnose",
    "deploy/cluster",
    "operate/monitoring",
    "operate/security",
    "operate/backup",
    "operate/upgrade",
    "operate/troubleshooting",
    "reference/node-options",
    "reference/metrics",
    "reference/permissions",
    "reference/health",
    "reference/recovery",
    "reference/security",
];

/// Names on those pages that belong to AWS profiles and OpenID Connect.
const FOREIGN_NAMES: &[&str] = &[
    "role_arn",
    "credential_process",
    "realm_access",
    "resource_access",
    "offline_access",
    "email_verified",
];

/// Options and metrics that an operator's page names and that aren't there.
pub fn check_names(path: &str, text: &str) -> Vec<Problem> {
    let page = path.strip_prefix("docs/").and_then(|page| page.strip_suffix(".md")).unwrap_or_default();
    if !OPERATORS.contains(&page) {
        return Vec::new();
    }
    let options = NodeConfig::options();
    let is_known = |name: &str| {
        options.iter().any(|option| option.name == name)
            || DEFINITIONS.iter().any(|metric| metric.name == name)
            || FOREIGN_NAMES.contains(&name)
    };
    let mut problems = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let code = line.split('`').skip(1).step_by(2);
        let names = code.flat_map(|code| code.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'));
        // Names in capitals are variables.
        let names = names.filter(|name| name.contains(|c: char| c.is_ascii_lowercase()));
        for name in names.filter(|name| name.trim_matches('_').contains('_') && !is_known(name)) {
            problems.push(Problem::new(path, number, format!("{name} is neither an option nor a metric")));
        }
    }
    problems
}

/// Metrics that dashboards and alarms ask for and that aren't there.
pub fn check_metrics(path: &str, text: &str) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let names = line.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        for name in names.filter(|name| name.starts_with("fleetline_")) {
            // Of a histogram they ask for its parts.
            let whole = ["_bucket", "_sum", "_count"].iter().find_map(|part| name.strip_suffix(part));
            if !DEFINITIONS.iter().any(|metric| metric.name == name || Some(metric.name) == whole) {
                problems.push(Problem::new(path, number, format!("{name} is no metric")));
            }
        }
    }
    problems
}

fn part(asked: &str, sources: &Sources) -> Result<String, String> {
    let words: Vec<&str> = asked.split(' ').collect();
    match words[..] {
        ["options"] => Ok(options()),
        ["metrics"] => Ok(metrics()),
        ["error-codes"] => Ok(errors(source(error_codes::PATH, sources)?)),
        ["hub-file"] => hub_file(),
        ["settings"] => Ok(overview("setting", SETTINGS.iter())),
        ["setting", name] => fleetline_settings::find(name)
            .map(setting)
            .ok_or_else(|| format!("there is no hub setting {name}")),
        ["numbers", file] => numbers(source(file, sources)?),
        _ => Err(format!("{asked:?} is nothing that can be written")),
    }
}

fn source<'s>(file: &str, sources: &'s Sources) -> Result<&'s str, String> {
    let mut found = sources.iter().filter(|(path, _)| path.ends_with(file));
    match (found.next(), found.next()) {
        (Some((_, text)), None) => Ok(text),
        (None, _) => Err(format!("there is no file {file}")),
        (Some((a, _)), Some((b, _))) => Err(format!("{file} may be {a} or {b}")),
    }
}

fn table(head: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let line = |cells: Vec<String>| format!("| {} |\n", cells.join(" | "));
    let mut out = line(head.iter().map(|cell| (*cell).to_owned()).collect());
    out.push_str(&format!("|{}\n", "---|".repeat(head.len())));
    for cells in rows {
        out.push_str(&line(cells.iter().map(|cell| cell.replace('|', "\\|")).collect()));
    }
    out
}

fn code(text: &str) -> String {
    format!("`{text}`")
}

fn options() -> String {
    let row = |option: fleetline_config::OptionHelp| {
        let default = option.default.trim_matches('"');
        let default = if default.is_empty() { "empty".to_owned() } else { code(default) };
        vec![code(option.name), default, option.meaning.to_owned()]
    };
    table(&["option", "default", "meaning"], NodeConfig::options().into_iter().map(row))
}

fn metrics() -> String {
    let row = |metric: &fleetline_telemetry::definitions::Definition| {
        let kind = format!("{:?}", metric.kind).to_lowercase();
        vec![code(metric.name), kind, metric.unit.as_str().to_owned(), metric.help.to_owned()]
    };
    table(&["metric", "kind", "unit", "meaning"], DEFINITIONS.iter().map(row))
}

fn errors(text: &str) -> String {
    let row = |error: error_codes::Described| {
        vec![error.number.to_string(), code(error.name), error.description.to_owned()]
    };
    table(&["code", "name", "meaning"], error_codes::described(text).into_iter().map(row))
}

fn overview(heading: &str, settings: impl Iterator<Item = &'static Setting>) -> String {
    let row = |setting: &Setting| {
        vec![format!("[`{0}`](#{0})", setting.documented_name()), setting.purpose.to_owned()]
    };
    table(&[heading, "purpose"], settings.map(row))
}

fn setting(setting: &Setting) -> String {
    let row = |field: FieldHelp| {
        let default = field.default.map(|default| code(default.trim_matches('"'))).unwrap_or_default();
        let default = if field.is_required { "required".to_owned() } else { default };
        vec![code(&field.path), field.value_type, default, field.description]
    };
    table(&["field", "type", "default", "meaning"], setting.fields().into_iter().map(row))
}

/// A list of the sections, and then each section with its example and its fields. The page of hub settings has the fields of a setting.
fn hub_file() -> Result<String, String> {
    let mut out = overview("section", sections());
    for section in sections() {
        let name = section.documented_name();
        let example = section.example.parse().map_err(|error| format!("the example of {name}: {error}"))?;
        let yaml = fleetline_hubfile::to_yaml(serde_json::Map::from_iter([(name.to_owned(), example)]));
        let schema = section.json_schema();
        let description = schema["description"].as_str().unwrap_or_default();
        let fields = if is_setting(section) {
            format!("See [Hub settings](hub-settings.md#{name}) for the fields.\n")
        } else {
            setting(section)
        };
        _ = write!(out, "\n## {name}\n\n{description}\n\n```yaml\n{yaml}```\n\n{fields}");
    }
    Ok(out)
}

fn numbers(text: &str) -> Result<String, String> {
    let row = |number: items::Number| vec![number.meaning, number.value];
    Ok(table(&["what", "limit"], items::numbers(text)?.into_iter().map(row)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sources(text: &str) -> Vec<(String, String)> {
        vec![("a/b/limits.rs".to_owned(), text.to_owned()), ("a/c.rs".to_owned(), String::new())]
    }

    /// The text between the marks is replaced and the rest stays; writing again changes nothing.
    #[test]
    fn parts_are_written() {
        let sources = sources("/// Most.\npub const A: u32 = 1_000;\n");
        let mark = "<!-- source: numbers b/limits.rs -->";
        let old = format!("x\n{mark}\nold\n{END}\ny\n");
        let new = render("d.md", &old, &sources).unwrap();
        assert_eq!(new, format!("x\n{mark}\n\n| what | limit |\n|---|---|\n| Most. | 1,000 |\n\n{END}\ny\n"));
        assert_eq!(check("d.md", &new, &sources), []);
        assert_eq!(check("d.md", &old, &sources)[0].line, 3);
    }

    /// A mark that can't be followed is a problem, not an empty part.
    #[test]
    fn marks_are_checked() {
        for mark in ["nothing", "numbers d.rs", "numbers .rs", "setting nothing", "setting"] {
            let text = format!("{BEGIN}{mark} -->\n{END}\n");
            assert_eq!(check("d.md", &text, &sources("")).len(), 1, "{mark}");
        }
        assert_eq!(check("d.md", &format!("{BEGIN}options -->\n"), &[]).len(), 1, "no end");
    }

    #[test]
    fn a_constant_that_cannot_be_read_is_a_problem() {
        let page = format!("{BEGIN}numbers b/limits.rs -->\n{END}\n");
        for rest in
            ["usize = 4 << 20;", "usize = B;", "usize =\n    4;", "usize = 4\n    * B;", "&str = \"5\";"]
        {
            let problem = render("d.md", &page, &sources(&format!("pub const A: {rest}\n"))).unwrap_err();
            assert!(problem.message.contains("pub const A"), "{problem}");
        }
    }

    #[test]
    fn names_of_options_and_metrics() {
        let text = "`zone`, `dead_after`, `rate(fleetline_log_bytes[5m])`, dead_for\n`dead_for`\n";
        let lines = |path: &str| -> Vec<usize> {
            check_names(path, text).iter().map(|problem| problem.line).collect()
        };
        assert_eq!(
            (lines("docs/deploy/cluster.md"), lines("docs/contributing/architecture.md")),
            (vec![2], vec![])
        );
    }

    #[test]
    fn the_hub_file_reference_links_to_the_fields_of_settings() {
        let page = hub_file().unwrap();
        assert!(page.contains("(hub-settings.md#access)") && !page.contains("| `ipRules[]` |"));
        assert!(page.contains("| `PREFIX.levels` |"), "a section that is no setting has its fields");
    }

    /// Options and metrics come from the crates that have them.
    #[test]
    fn tables_of_the_node() {
        assert!(options().contains("\n| `partitions` | `32` | Partitions of a new hub"));
        assert!(options().contains("\n| `zone` | empty | "));
        assert!(metrics().contains("\n| `fleetline_log_bytes` | gauge | bytes | Bytes of"));
    }
}
