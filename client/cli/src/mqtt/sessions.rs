//! `fleetline mqtt sessions` lists the sessions, and `fleetline mqtt session …` ends a connection or a session.

use std::collections::BTreeSet;

use clap::Subcommand;
use fleetline_iothub::time::format_time;
use fleetline_saved::escape;
use http::Method;
use serde_json::Value;

use crate::CliError;
use crate::output::{Details, Format};
use crate::pages::{Continuation, Pages};
use crate::rest::{Call, Rest};
use crate::table::items;

/// Commands on one session.
#[derive(Subcommand, Debug)]
pub(super) enum SessionCommand {
    /// Lists sessions, as `fleetline mqtt sessions` does.
    List {
        /// Start at this client ID.
        #[arg(long, value_name = "CLIENT", default_value = "")]
        from: String,
    },
    /// Ends the connection of a client id. Its will is published, a persistent session stays, and the client may reconnect.
    #[command(after_help = "Example: fleetline mqtt session disconnect pump-7")]
    Disconnect {
        /// The client id, as `fleetline mqtt sessions` lists it.
        id: String,
    },
    /// Ends the connection of a client id and deletes its session, with its subscriptions and waiting messages. Any login may
    /// use the client id afterwards.
    #[command(after_help = "Example: fleetline mqtt session delete pump-7")]
    Delete {
        /// The client id, as `fleetline mqtt sessions` lists it.
        id: String,
    },
}

pub(super) async fn run(rest: &mut Rest, command: SessionCommand, format: Format) -> Result<(), CliError> {
    match command {
        SessionCommand::List { from } => list(rest, &from, Details::Stdout, format).await?,
        SessionCommand::Disconnect { id } => {
            rest.call(Call::new(Method::POST, &["hub", "mqtt", "sessions", &id, "disconnect"])).await?;
            say!("{} is disconnected", escape::line(&id));
        }
        SessionCommand::Delete { id } => {
            rest.call(Call::new(Method::DELETE, &["hub", "mqtt", "sessions", &id])).await?;
            say!("the session of {} is deleted", escape::line(&id));
        }
    }
    Ok(())
}

pub(super) async fn list(
    rest: &mut Rest,
    from: &str,
    details: Details,
    format: Format,
) -> Result<(), CliError> {
    let rows = read(rest, from).await?;
    if format.print_json(&rows) {
        return Ok(());
    }
    for row in items(&rows) {
        let (plain, detailed) = (lines(row, false), lines(row, true));
        if details == Details::Stderr {
            say!("{plain}");
        }
        if details == Details::Stdout || detailed != plain {
            details.print(&detailed);
        }
    }
    Ok(())
}

/// All sessions from a client ID on.
async fn read(rest: &mut Rest, from: &str) -> Result<Value, CliError> {
    let call = Call::new(Method::GET, &["hub", "mqtt", "sessions"]);
    Ok(Pages::new(call, "from", Continuation::LastRow).starting_at(from).rows(rest).await?.into())
}

/// The lines of a session in the list.
fn lines(row: &Value, is_detailed: bool) -> String {
    let place = match (row["node"].as_u64(), row["endedMs"].as_u64()) {
        (Some(node), _) => format!("at node {node}"),
        (None, ended) => format!("away since {}", format_time(ended.unwrap_or_default())),
    };
    let behind = match row["behind"].as_u64() {
        Some(count) if is_detailed && row["behindIncomplete"] == true => format!("{count}+ behind"),
        None | Some(0) => String::new(),
        Some(count) => format!("{count} behind"),
    };
    let client = escape::line(row["client"].as_str().unwrap_or_default());
    let mut lines = vec![format!("{client:<24} {place:<36} {behind:<14} {}", filters(row, is_detailed))];
    if is_detailed && let Some(count @ 1..) = row["behindShared"].as_u64() {
        lines.push(format!("  {count} of these wait for any member of its shared subscriptions"));
    }
    if is_detailed && row["lostMessages"] == true {
        lines.push(
            "  it has lost messages: see maxQueuedMessages and maxQueuedBytes in the setting `mqtt`"
                .to_owned(),
        );
    }
    if let Some(addresses) = row["contestedBy"].as_array() {
        let addresses = addresses.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(" and ");
        lines.push(format!(
            "  two clients keep taking over this id, from {addresses}: give each client its own id"
        ));
    }
    lines.join("\n")
}

/// The filters of a row of the session list, and how many the hub has left out. In detail, suspended filters are marked.
fn filters(row: &Value, is_detailed: bool) -> String {
    let texts = |name: &str| items(&row[name]).filter_map(Value::as_str);
    let suspended: BTreeSet<&str> = texts("suspended").filter(|_| is_detailed).collect();
    let marked = |filter: &str| {
        if suspended.contains(filter) { format!("{filter} (suspended)") } else { filter.to_owned() }
    };
    let filters: Vec<String> = texts("subscriptions").map(marked).collect();
    let shown = escape::line(&filters.join(" ")).into_owned();
    match row["subscriptionCount"].as_u64().unwrap_or_default().saturating_sub(filters.len() as u64) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fake_hub::{FakeHub, fake_response};

    #[tokio::test]
    async fn the_list_has_all_pages() {
        let pages = [r#"[{"client":"a","continuation":"b"}]"#, r#"[{"client":"b"}]"#];
        let hub = FakeHub::start(pages.map(|page| fake_response(200, page)).into()).await;
        assert_eq!(read(&mut hub.rest(), "").await.unwrap(), json!([{"client": "a"}, {"client": "b"}]));
    }

    #[test]
    fn only_the_detailed_form_has_marks_and_remarks() {
        let row = json!({
            "client": "pump", "node": 1, "subscriptions": ["a", "b/#"], "suspended": ["b/#"], "subscriptionCount": 3,
            "behind": 7, "behindIncomplete": true, "behindShared": 2, "lostMessages": true,
        });
        let start = format!("{:<24} {:<36}", "pump", "at node 1");
        assert_eq!(lines(&row, false), format!("{start} 7 behind       a b/# and 1 more"));
        let detailed = lines(&row, true);
        let first = format!("{start} 7+ behind      a b/# (suspended) and 1 more\n  2 of these wait");
        assert!(detailed.starts_with(&first) && detailed.contains("\n  it has lost messages"), "{detailed}");
    }
}
