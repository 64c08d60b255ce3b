//! Prints the lists of `fleetline enroll`, page by page.

use clap::Args;
use fleetline_saved::escape;
use http::Method;
use serde_json::Value;

use super::{GROUPS, INDIVIDUALS};
use crate::rest::{Call, Rest};
use crate::{CliError, pages};

#[derive(Args, Debug)]
pub(super) struct Format {
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
}

impl Format {
    fn heading(&self, line: &str) {
        if !self.json {
            say!("{line}");
        }
    }

    fn print(&self, entry: &Value, line: impl Fn(&Value) -> String) {
        if self.json { say!("{entry}") } else { say!("{}", line(entry)) }
    }
}

/// A field for a column. A refused device chooses some of these values.
fn text(value: &Value) -> String {
    escape::line(value.as_str().unwrap_or("-")).into_owned()
}

/// A time without its fraction of a second.
fn time(value: &Value) -> String {
    text(value).split('.').next().unwrap_or_default().to_owned()
}

/// Visits the entries of all pages. `begin` is called once the hub has answered.
pub(super) async fn for_each(
    rest: &mut Rest,
    first: Call,
    begin: impl FnOnce(),
    mut visit: impl FnMut(&Value),
) -> Result<(), CliError> {
    let mut pages = rest.pages(first);
    let mut next = pages.next().await?;
    begin();
    while let Some(page) = next {
        page.json::<Vec<Value>>()?.iter().for_each(&mut visit);
        next = pages.next().await?;
    }
    Ok(())
}

pub(super) async fn enrollments(rest: &mut Rest, format: &Format) -> Result<(), CliError> {
    let row = |kind: &str, attestation: &str, status: &str, id: &str| {
        format!("{kind:<7} {attestation:<13} {status:<9} {id}")
    };
    let mut heading = Some(row("KIND", "ATTESTATION", "STATUS", "ID"));
    for (collection, kind, id) in
        [(GROUPS, "group", "enrollmentGroupId"), (INDIVIDUALS, "device", "registrationId")]
    {
        let line = |one: &Value| {
            row(kind, &text(&one["attestation"]["type"]), &text(&one["provisioningStatus"]), &text(&one[id]))
        };
        let begin = || heading.take().iter().for_each(|line| format.heading(line));
        for_each(rest, Call::new(Method::POST, &[collection, "query"]), begin, |one| format.print(one, line))
            .await?;
    }
    Ok(())
}

pub(super) async fn registrations(
    rest: &mut Rest,
    group: Option<&str>,
    format: &Format,
) -> Result<(), CliError> {
    let row = |[time, status, group, id, device, hub]: [String; 6]| {
        format!("{time:<20} {status:<9} {group:<16} {id:<24} {device:<24} {hub}")
    };
    let heading =
        row(["CHANGED (UTC)", "STATUS", "GROUP", "REGISTRATION ID", "DEVICE", "HUB"].map(str::to_owned));
    let line = |one: &Value| {
        let group = one.get("x509").unwrap_or(&one["symmetricKey"]);
        let changed = time(&one["lastUpdatedDateTimeUtc"]);
        row([
            changed,
            text(&one["status"]),
            text(&group["enrollmentGroupId"]),
            text(&one["registrationId"]),
            text(&one["deviceId"]),
            text(&one["assignedHub"]),
        ])
    };
    let call = match group {
        Some(group) => Call::new(Method::POST, &["registrations", group, "query"]),
        None => Call::new(Method::GET, &["hub", "provisioning", "registrations"]),
    };
    for_each(rest, call, || format.heading(&heading), |one| format.print(one, line)).await
}

pub(super) fn refusal_line(refusal: &Value) -> String {
    format!("{}  {}: {}", time(&refusal["time"]), text(&refusal["registrationId"]), text(&refusal["reason"]))
}

pub(super) async fn refusals(rest: &mut Rest, format: &Format) -> Result<(), CliError> {
    let found = pages::single(rest, Call::new(Method::GET, &["hub", "provisioning", "refusals"])).await?;
    found["refusals"].as_array().into_iter().flatten().for_each(|one| format.print(one, refusal_line));
    match found["missing"].as_array().filter(|nodes| !nodes.is_empty()) {
        Some(_) => Err(CliError::Failed(format!(
            "the nodes {} didn't answer, so their refusals are missing",
            found["missing"]
        ))),
        None => Ok(()),
    }
}
