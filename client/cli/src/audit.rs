//! `fleetline audit`: searches the audit logs of all nodes, with an administrator's certificate or with a policy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use fleetline_client::Admin;
use fleetline_saved::escape;
use fleetline_types::percent;
use fleetline_values::{parse_duration, parse_time};
use http::Method;
use serde_json::Value;

use crate::table::items;
use crate::{Call, CliError, ContextArgs, HubArgs, Rest};

/// The arguments of `fleetline audit`.
///
/// Example: `fleetline audit --since 30d --object contractor`. Each node logs the requests that it received, and the command merges
/// the logs. For a lost or removed node, it shows the replicated entries. A filter matches whole words in any case, or a prefix that
/// ends in `*`. The command uses the context's certificate, unless you give --policy or --connection-string.
#[derive(Args, Debug)]
pub struct AuditArgs {
    /// Show entries from this period, for example 1h, or from a time such as 2027-01-11T09:00:00Z.
    #[arg(long, default_value = "1h", value_parser = parse_age, value_name = "TIME")]
    pub since: Duration,
    /// Show entries up to this time, or up to this long ago.
    #[arg(long, value_parser = parse_age, value_name = "TIME")]
    pub until: Option<Duration>,
    /// Show the entries of this policy, user, certificate or IP address.
    #[arg(long, visible_alias = "principal", value_name = "TEXT")]
    pub caller: Option<String>,
    /// Show the entries of this action, for example "change setting".
    #[arg(long, value_name = "TEXT")]
    pub action: Option<String>,
    /// Show the entries that name this device, policy or other object, also in their details.
    #[arg(long, value_name = "TEXT")]
    pub object: Option<String>,
    /// Show the entries with this outcome.
    #[arg(long, value_parser = ["done", "refused", "failed", "unknown", "begun"])]
    pub outcome: Option<String>,
    /// Show at most this many of each node's newest entries.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    pub lines: u32,
    /// Show all entries of the period.
    #[arg(long, conflicts_with = "lines")]
    pub all: bool,
    /// Also print what each request has changed. Filters and --all imply this.
    #[arg(long)]
    pub details: bool,
    /// Print one JSON object per line.
    #[arg(long)]
    pub json: bool,
    /// The policy for an auditor without a certificate.
    #[command(flatten)]
    pub hub: HubArgs,
}

/// A duration, or the time that has passed since a moment.
fn parse_age(text: &str) -> Result<Duration, String> {
    parse_duration(text).or_else(|error| {
        let time_ms =
            parse_time(text).map_err(|_| format!("{error}; a time is written like 2027-01-11T09:00:00Z"))?;
        Ok(started().saturating_sub(Duration::from_millis(time_ms)))
    })
}

/// When the command started, since 1970. It is read once, so that a time keeps its value as an age.
fn started() -> Duration {
    static STARTED: std::sync::OnceLock<Duration> = std::sync::OnceLock::new();
    *STARTED.get_or_init(|| SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

fn time_ms(age: Duration) -> u64 {
    started().saturating_sub(age).as_millis() as u64
}

type Parameters = Vec<(&'static str, String)>;

impl AuditArgs {
    fn filters(&self) -> Parameters {
        let until = self.until.map(|age| time_ms(age).to_string());
        let filters = [
            ("until", &until),
            ("caller", &self.caller),
            ("action", &self.action),
            ("object", &self.object),
            ("outcome", &self.outcome),
        ];
        filters.into_iter().filter_map(|(name, value)| Some((name, value.clone()?))).collect()
    }
}

/// The entries in time order, and what they lack.
#[derive(Default)]
struct Listing {
    entries: Vec<Value>,
    /// The nodes with more entries than were wanted.
    cut: BTreeSet<u64>,
    /// A message for each part of the log that can't be read.
    gaps: BTreeSet<String>,
}

pub(crate) async fn run(context: &ContextArgs, args: &AuditArgs) -> Result<(), CliError> {
    let Listing { entries, cut, gaps } = if args.hub.policy.is_some() || args.hub.connection_string.is_some()
    {
        let mut rest = Rest::new(args.hub.find(context)?);
        read_pages(args, async |parameters| {
            let call = Call::new(Method::GET, &["hub", "audit"]);
            rest.call(parameters.iter().fold(call, |call, (name, value)| call.query(name, value)))
                .await?
                .json()
        })
        .await?
    } else {
        read_with_certificate(&context.admin().await?, args).await?
    };
    // Scripts expect one line for each entry.
    let shows_details = args.details || args.all || !args.filters().is_empty();
    for entry in &entries {
        if args.json {
            say!("{entry}");
            continue;
        }
        say!("{}", show(entry));
        for detail in items(&entry["details"]).filter_map(Value::as_str).filter(|_| shows_details) {
            say!("    {}", escape::line(detail));
        }
    }
    for node in cut {
        progress!(
            "warning: node {node} has older entries in this period: add --all, or a filter such as --object"
        );
    }
    // Fail if a node's log is missing, because it may hold the relevant entries.
    if gaps.is_empty() { Ok(()) } else { Err(CliError::Failed(Vec::from_iter(gaps).join("\n"))) }
}

async fn read_with_certificate(admin: &Admin, args: &AuditArgs) -> Result<Listing, CliError> {
    read_pages(args, async |parameters| {
        let mut query = String::new();
        for (name, value) in parameters {
            query.extend([if query.is_empty() { "" } else { "&" }, name, "="]);
            percent::encode_into(&mut query, &value);
        }
        let page = admin.search_audit_log(&query).await?;
        serde_json::from_str(&page)
            .map_err(|error| CliError::Failed(format!("the hub's answer can't be read: {error}")))
    })
    .await
}

/// Follows the pages from the newest entry back.
async fn read_pages(
    args: &AuditArgs,
    mut read: impl AsyncFnMut(Parameters) -> Result<Value, CliError>,
) -> Result<Listing, CliError> {
    let mut listing = Listing::default();
    let mut counts: BTreeMap<u64, u32> = BTreeMap::new();
    let mut before = None;
    loop {
        let mut parameters = args.filters();
        parameters.push(("since", time_ms(args.since).to_string()));
        parameters.extend(before.take().map(|position| ("before", position)));
        if !listing.cut.is_empty() {
            parameters
                .push(("skipNodes", listing.cut.iter().map(u64::to_string).collect::<Vec<_>>().join(",")));
        }
        let page = read(parameters).await?;
        for entry in page["entries"].as_array().into_iter().flatten().rev() {
            let node = entry["node"].as_u64().unwrap_or_default();
            let count = counts.entry(node).or_default();
            if args.all || *count < args.lines {
                *count += 1;
                listing.entries.push(entry.clone());
            } else {
                listing.cut.insert(node);
            }
        }
        listing
            .gaps
            .extend(items(&page["missing"]).map(|node| format!("node {node} didn't answer, {REPLICATED}")));
        listing.gaps.extend(page["replicaError"].as_str().map(|error| format!("{NO_COPIES}: {error}")));
        before = page["next"].as_str().map(str::to_owned);
        if before.is_none() {
            listing.entries.reverse();
            return Ok(listing);
        }
    }
}

const REPLICATED: &str = "so at most its replicated entries are shown";
const NO_COPIES: &str = "the replicated entries of lost and former nodes can't be read";

fn show(line: &Value) -> String {
    // Callers choose some of these values.
    let text = |name: &str| escape::line(line[name].as_str().unwrap_or_default());
    let time = text("time");
    let time = time.split('.').next().unwrap_or_default().to_owned();
    let node = &line["node"];
    let outcome = text("outcome");
    let caller = text("caller");
    let address = text("address");
    let action = text("action");
    let object = text("object");
    format!("{time}  node {node}  {outcome:<7}  {action} {object}  by {caller} from {address}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn pages_are_followed_until_each_node_has_its_lines() {
        let args: AuditArgs = crate::parsed_args::parsed(&["--lines", "2", "--object", "app"]);
        let entry = |node: u64, time: u64| json!({ "node": node, "time": time });
        let mut pages = vec![
            json!({ "entries": [entry(2, 1)], "missing": [3] }),
            json!({ "entries": [entry(1, 7), entry(1, 8), entry(1, 9)], "missing": [3], "next": "p7" }),
        ];
        let mut asked = Vec::new();
        let read = async |parameters: Parameters| {
            asked.push(BTreeMap::from_iter(parameters));
            Ok(pages.pop().unwrap())
        };
        let listing = read_pages(&args, read).await.unwrap();
        assert_eq!(listing.entries, [entry(2, 1), entry(1, 8), entry(1, 9)]);
        assert_eq!((listing.cut, listing.gaps.len()), ([1].into(), 1));
        assert_eq!(["before", "skipNodes", "object"].map(|name| asked[1][name].as_str()), ["p7", "1", "app"]);
    }

    /// A line tells who, from where, what and the outcome; what a caller made up can't steer the terminal.
    #[test]
    fn a_line() {
        let shown = show(&json!({
            "time": "2026-12-21T17:05:09.1230000Z", "node": 2, "caller": "policy \u{1b}[2J", "address": "10.1.2.3",
            "action": "delete device", "object": "d", "outcome": "refused", "request": "r",
        }));
        let expected =
            "2026-12-21T17:05:09  node 2  refused  delete device d  by policy \\u001b[2J from 10.1.2.3";
        assert_eq!(shown, expected);
    }
}
