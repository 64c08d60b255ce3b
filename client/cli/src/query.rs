//! `fleetline query`: runs a query over twins or job results, and prints the rows of all its pages.

mod rows;

use clap::Args;
use serde_json::Value;

use crate::hub::HubArgs;
use crate::rest::Rest;
use crate::{CliError, ContextArgs};

pub(crate) use rows::cell;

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
        progress!("no rows match");
    }
    Ok(())
}

/// Passes the lines of a query's result to `out` as the pages arrive. Returns the number of rows.
pub(crate) async fn print_rows(
    rest: &mut Rest,
    query: &str,
    as_json: bool,
    out: &mut impl FnMut(String),
) -> Result<usize, CliError> {
    let mut count = 0;
    let mut pages = rest.client().query_pages(query);
    while let Some(current) = pages.next().await? {
        let as_json = as_json || current.header("x-ms-item-type").is_some_and(|kind| kind != "Twin");
        for row in &current.json::<Vec<Value>>()? {
            rows::print(row, count == 0, as_json, out);
            count += 1;
        }
    }
    Ok(count)
}

async fn explain(rest: &mut Rest, query: &str) -> Result<String, CliError> {
    let mut pages = rest.client().query_pages(query);
    let first = pages.next().await?.expect("a result has a first page");
    let rows = first.json::<Vec<Value>>()?.len();
    let more = if pages.has_more() { ", and more pages follow" } else { "" };
    let Some((plan, examined)) = first.header("x-fleetline-plan").zip(first.header("x-fleetline-examined"))
    else {
        return Ok(format!(
            "plan:           unknown (the policy is limited to devices)\nrows returned:  {rows}{more}"
        ));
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
