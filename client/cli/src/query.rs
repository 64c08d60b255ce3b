//! `fleetline query`: runs a query over twins or job results, and prints the rows of all its pages.

mod rows;

use std::time::Duration;

use clap::Args;
use http::{HeaderName, Method};
use serde_json::json;

use crate::hub::HubArgs;
use crate::rest::{Call, Reply, Rest};
use crate::{CliError, ContextArgs};

pub(crate) use rows::cell;

/// Rows of a page: the hub's maximum.
const PAGE: &str = "1000";
const CONTINUATION: HeaderName = HeaderName::from_static("x-ms-continuation");
const PAGE_SIZE: HeaderName = HeaderName::from_static("x-ms-max-item-count");
/// How long a page may take. An aggregate over millions of twins is a single page.
const SCAN_TIME_MAX: Duration = Duration::from_secs(300);

/// A query, and the hub that runs it.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  fleetline query \"SELECT * FROM devices WHERE tags.site = 'north'\"
  fleetline query \"SELECT tags.site, COUNT() AS n FROM devices GROUP BY tags.site\"
  fleetline query --explain \"SELECT deviceId FROM devices WHERE properties.reported.firmware = '2.4.0'\"
      Shows whether an index answers the query.")]
pub struct QueryArgs {
    #[command(flatten)]
    hub: HubArgs,
    /// A query in the IoT Hub query language.
    #[arg(value_name = "QUERY")]
    text: String,
    /// Print whole twins as lines of JSON instead of a table. Other rows are always JSON.
    #[arg(long)]
    json: bool,
    /// Read only the first page, and print how the hub found its rows instead of the rows.
    #[arg(long, conflicts_with = "json")]
    explain: bool,
}

pub(crate) async fn run(context: &ContextArgs, args: &QueryArgs) -> Result<(), CliError> {
    let mut rest = Rest::new(args.hub.find(context)?);
    if args.explain {
        say!("{}", explain(&mut rest, &args.text).await?);
    } else if print_rows(&mut rest, &args.text, args.json, &mut |line| say!("{line}")).await? == 0 {
        eprintln!("no rows match");
    }
    Ok(())
}

async fn page(rest: &mut Rest, query: &str, continuation: Option<&str>) -> Result<Reply, CliError> {
    let call = Call::new(Method::POST, &["devices", "query"]).reads().hub_waits(SCAN_TIME_MAX);
    let mut call = call.json(&json!({"query": query})).header(PAGE_SIZE, PAGE)?;
    if let Some(token) = continuation {
        call = call.header(CONTINUATION, token)?;
    }
    rest.call(call).await
}

fn continuation(page: &Reply) -> Option<&str> {
    page.header(CONTINUATION.as_str()).filter(|token| !token.is_empty())
}

/// Passes the lines of a query's result to `out` as the pages arrive. Returns the number of rows.
pub(crate) async fn print_rows(
    rest: &mut Rest,
    query: &str,
    as_json: bool,
    out: &mut impl FnMut(String),
) -> Result<usize, CliError> {
    let mut count = 0;
    let mut current = page(rest, query, None).await?;
    loop {
        let as_json = as_json || current.header("x-ms-item-type").is_some_and(|kind| kind != "Twin");
        for row in current.json()?.as_array().into_iter().flatten() {
            rows::print(row, count == 0, as_json, out);
            count += 1;
        }
        let Some(token) = continuation(&current) else { return Ok(count) };
        current = page(rest, query, Some(token)).await?;
    }
}

async fn explain(rest: &mut Rest, query: &str) -> Result<String, CliError> {
    let first = page(rest, query, None).await?;
    let rows = first.json()?.as_array().map_or(0, Vec::len);
    let more = if continuation(&first).is_some() { ", and more pages follow" } else { "" };
    let Some((plan, examined)) = first.header("x-fleetline-plan").zip(first.header("x-fleetline-examined"))
    else {
        let reason = "the policy is limited to devices, or the node has an earlier release";
        return Ok(format!("plan:           unknown ({reason})\nrows returned:  {rows}{more}"));
    };
    let plan = if plan.is_empty() { "no row can match" } else { plan };
    Ok(format!("plan:           {plan}\nrows examined:  {examined}\nrows returned:  {rows}{more}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_hub::{FakeHub, fake_response};

    /// A projection can have the fields by which `device list` recognizes a twin.
    #[tokio::test]
    async fn a_projection_is_printed_as_json() {
        let row = r#"{"deviceId":"d","status":"enabled"}"#;
        let hub =
            FakeHub::start(vec![fake_response(200, &format!("[{row}]")).with("x-ms-item-type", "Raw")]).await;
        let mut lines = Vec::new();
        let count = print_rows(&mut hub.rest(), "q", false, &mut |line| lines.push(line)).await.unwrap();
        assert_eq!((count, lines), (1, vec![row.to_owned()]));
    }

    #[tokio::test]
    async fn explain_reads_one_page() {
        let first = fake_response(200, "[{},{}]").with("x-ms-continuation", "t");
        let first = first.with("x-fleetline-plan", "scan").with("x-fleetline-examined", "9");
        let hub = FakeHub::start(vec![first, fake_response(200, "[]")]).await;
        let mut rest = hub.rest();
        let expected = "plan:           scan\nrows examined:  9\nrows returned:  2, and more pages follow";
        assert_eq!(explain(&mut rest, "q").await.unwrap(), expected);
        assert!(explain(&mut rest, "q").await.unwrap().starts_with("plan:           unknown"));
    }
}
