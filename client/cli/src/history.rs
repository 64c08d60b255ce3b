//! The arguments and the output of `fleetline device history` and `fleetline mqtt history`.
//!
//! Rows are printed as their pages arrive, so a long history needs little memory.
//!
//! Not here: the columns of the table (`layout`).

mod layout;
#[cfg(test)]
mod tests;

use std::time::Duration;

use clap::Args;
use fleetline_client::rest::{HistoryQuery, HistoryRow, PastTime, Retained};
use fleetline_values::parse_duration;
use futures::TryStreamExt;
use serde_json::json;

use self::layout::Layout;
pub(crate) use self::layout::Subject;
use crate::CliError;
use crate::health_output::time;
use crate::rest::Rest;
use crate::table::Columns;

/// The most rows of one request.
const PAGE_ROWS: u32 = 1000;

#[derive(Args, Debug)]
pub(crate) struct HistoryArgs {
    /// Start at this time, such as 2027-01-11T09:00:00Z, or this long ago, such as 24h. Default: the oldest stored message.
    #[arg(long, value_name = "TIME")]
    since: Option<PastTime>,
    /// End before this time, or this long ago. Default: now.
    #[arg(long, value_name = "TIME")]
    until: Option<PastTime>,
    /// Print this field of JSON bodies, such as gps.lat, or an expression such as '$dt-subject', instead of the body. Can be repeated.
    #[arg(long = "field", value_name = "PATH")]
    fields: Vec<String>,
    /// Print one row for each period of this length, with the count, minimum, mean and maximum of each field.
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    step: Option<Duration>,
    /// Decode the bodies as a route does.
    #[arg(long, value_parser = ["cbor", "gzip", "sparkplug"], ignore_case = true, value_name = "FORMAT")]
    decode: Option<String>,
    /// Print a row for each item of this array, such as '$body.readings'. Fields are then those of the item.
    #[arg(long, value_name = "EXPRESSION")]
    each: Option<String>,
    /// Keep modules and components apart, and print the name of each row's series.
    #[arg(long)]
    by_series: bool,
    /// Like --by-series, and also keep the values of this expression apart, such as '$body.tag'.
    #[arg(long, value_name = "EXPRESSION")]
    series: Option<String>,
    /// Use the device's time for the range, rows and steps: device for the creation time, or an expression such as '$item.ts'.
    #[arg(long, value_name = "EXPRESSION")]
    time: Option<String>,
    /// Start steps of whole days at midnight in this zone, such as Europe/Berlin. --spreadsheet has its times in this zone too.
    #[arg(long, allow_hyphen_values = true, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Count booleans and quoted numbers in steps too.
    #[arg(long, requires = "step")]
    all_numbers: bool,
    /// List the fields, series and arrays of the newest messages, instead of rows.
    #[arg(long, conflicts_with_all = ["fields", "step", "max", "csv", "spreadsheet"])]
    list_fields: bool,
    /// Start with the newest row.
    #[arg(long)]
    newest: bool,
    /// Stop after this many rows.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..), value_name = "N")]
    max: Option<u32>,
    /// Print CSV. Control characters in it are escaped, and --json preserves them.
    #[arg(long, conflicts_with_all = ["json", "max"])]
    csv: bool,
    /// Print CSV for a spreadsheet: with a byte order mark, and with times that LibreOffice reads as dates.
    #[arg(long, conflicts_with_all = ["json", "max"])]
    spreadsheet: bool,
    /// Print one JSON object per line, with the properties of each message.
    #[arg(long)]
    json: bool,
}

impl HistoryArgs {
    fn narrow(&self, mut query: HistoryQuery) -> HistoryQuery {
        if let Some(since) = self.since {
            query = query.since(since);
        }
        if let Some(until) = self.until {
            query = query.until(until);
        }
        if let Some(step) = self.step {
            query = query.step(step);
        }
        if self.newest {
            query = query.newest_first();
        }
        if self.by_series {
            query = query.by_series();
        }
        if self.all_numbers {
            query = query.all_numbers();
        }
        for (text, set) in [
            (&self.decode, HistoryQuery::decode as fn(HistoryQuery, &str) -> HistoryQuery),
            (&self.each, HistoryQuery::each),
            (&self.series, HistoryQuery::series),
            (&self.time, HistoryQuery::time),
            (&self.time_zone, HistoryQuery::time_zone),
        ] {
            query = text.iter().fold(query, |query, text| set(query, text));
        }
        let query = self.fields.iter().fold(query, |query, field| query.field(field));
        query.page_size(self.max.map_or(PAGE_ROWS, |max| max.min(PAGE_ROWS)))
    }
}

/// Prints a history, and then its notes on standard error.
pub(crate) async fn run(
    rest: &Rest,
    query: HistoryQuery,
    subject: Subject,
    args: &HistoryArgs,
) -> Result<(), CliError> {
    for note in print(rest, query, subject, args, &mut |line| say!("{line}")).await? {
        progress!("{note}");
    }
    Ok(())
}

/// What the pages have contained, apart from their rows.
#[derive(Default)]
struct Summary {
    has_rows: bool,
    /// The values that downsampling has skipped.
    skipped: u64,
    /// The retention of the last page that lacks records.
    expired: Option<Retained>,
}

impl Summary {
    fn add(&mut self, has_rows: bool, retained: Retained) {
        self.has_rows |= has_rows;
        if retained.is_partly_expired {
            self.expired = Some(retained);
        }
    }
}

/// Passes the lines to `out`, and returns notes about missing data.
async fn print(
    rest: &Rest,
    query: HistoryQuery,
    subject: Subject,
    args: &HistoryArgs,
    out: &mut impl FnMut(String),
) -> Result<Vec<String>, CliError> {
    let query = args.narrow(query);
    let summary = if args.list_fields {
        print_fields(rest, &query, args, out).await?
    } else if args.csv || args.spreadsheet {
        print_csv(rest, &query, args, out).await?
    } else {
        print_rows(rest, &query, subject, args, out).await?
    };
    let mut notes = Vec::new();
    if !summary.has_rows {
        let what = if subject == Subject::Events { "event" } else { "message" };
        notes.push(format!("no stored {what} matches"));
    }
    if let Some(retained) = summary.expired {
        notes.push(format!("note: records before {} have expired", time(retained.from)));
    }
    if summary.skipped > 0 {
        notes
            .push(format!("note: values that were skipped because they aren't numbers: {}", summary.skipped));
    }
    if subject == Subject::Topic {
        notes.push("note: messages with QoS 0 are usually not stored".to_owned());
    }
    Ok(notes)
}

async fn print_fields(
    rest: &Rest,
    query: &HistoryQuery,
    args: &HistoryArgs,
    out: &mut impl FnMut(String),
) -> Result<Summary, CliError> {
    let listed = rest.client().history_fields(query).await?;
    let has_rows = !listed.series.is_empty() || !listed.arrays.is_empty();
    if args.json {
        out(json!(listed).to_string());
    } else if has_rows {
        Columns::default().lines(&layout::choices(&listed, args.time.as_deref())).into_iter().for_each(out);
    }
    Ok(Summary { has_rows, ..Summary::default() })
}

async fn print_csv(
    rest: &Rest,
    query: &HistoryQuery,
    args: &HistoryArgs,
    out: &mut impl FnMut(String),
) -> Result<Summary, CliError> {
    let mut summary = Summary::default();
    let client = rest.client();
    let mut pages =
        if args.spreadsheet { client.history_spreadsheet(query) } else { client.history_csv(query) };
    let mut is_first = true;
    while let Some(page) = pages.try_next().await? {
        let header = if std::mem::take(&mut is_first) { page.header.as_str() } else { "" };
        for line in header.lines().chain(page.rows.lines()) {
            out(line.to_owned());
        }
        summary.add(!page.rows.is_empty(), page.retained);
    }
    Ok(summary)
}

async fn print_rows(
    rest: &Rest,
    query: &HistoryQuery,
    subject: Subject,
    args: &HistoryArgs,
    out: &mut impl FnMut(String),
) -> Result<Summary, CliError> {
    let layout = Layout::new(subject, &args.fields, args.step.is_some());
    let (mut summary, mut columns) = (Summary::default(), Columns::default());
    let mut remaining = args.max.map_or(usize::MAX, |max| max as usize);
    let mut pages = rest.client().history_pages(query);
    while remaining > 0 {
        let Some(mut page) = pages.try_next().await? else { break };
        page.rows.truncate(remaining);
        remaining -= page.rows.len();
        let lines: Vec<String> = if args.json {
            page.rows.iter().map(json_line).collect()
        } else {
            let heads = page.rows.first().filter(|_| !summary.has_rows).map(|row| layout.heads(row));
            let rows: Vec<Vec<String>> =
                heads.into_iter().chain(page.rows.iter().map(|row| layout.cells(row))).collect();
            columns.lines(&rows)
        };
        lines.into_iter().for_each(&mut *out);
        summary.skipped += page.rows.iter().map(|row| layout.skipped(row)).sum::<u64>();
        summary.add(!page.rows.is_empty(), page.retained);
    }
    Ok(summary)
}

/// A field keeps the device's text, which can have line breaks between its tokens.
fn json_line(row: &HistoryRow) -> String {
    row.json_text().replace(['\r', '\n'], " ")
}
