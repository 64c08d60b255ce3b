//! Reads the query parameters that select runs: Fleetline's own, and the subset of OData's `$filter` that Azure accepts.

use fleetline_access::route::Query;
use fleetline_hub::http::rest::RestError;
use fleetline_runs::{RunFilter, RunId, RunStatus};

use super::messages::parse_timestamp;

const PAGE_DEFAULT: u32 = 30;
const PAGE_MAX: u32 = 250;

/// The status that users see. While the hub is paused after a restore, all live runs are suspended.
pub(super) fn shown_status(stored: RunStatus, is_paused: bool) -> &'static str {
    match stored {
        RunStatus::Running if !is_paused => "Running",
        RunStatus::Waiting if !is_paused => "Waiting",
        RunStatus::Running | RunStatus::Waiting | RunStatus::Suspended => "Suspended",
        RunStatus::Succeeded => "Succeeded",
        RunStatus::Failed => "Failed",
        RunStatus::Cancelled => "Cancelled",
        RunStatus::TimedOut => "TimedOut",
    }
}

/// The filter for all workflows.
pub(super) fn parse(query: &Query, is_paused: bool) -> Result<RunFilter, RestError> {
    let given = |name: &str| query.get(name).filter(|value| !value.is_empty());
    let limit = query.number::<u32>("$top")?.unwrap_or(PAGE_DEFAULT).min(PAGE_MAX);
    if limit == 0 {
        return Err(RestError::invalid("$top must be a positive number"));
    }
    let before = given("$skiptoken")
        .map(|token| RunId::parse(token).ok_or_else(|| RestError::invalid("$skiptoken is invalid")));
    let has_successor = query.flag("resubmitted")?;
    let mut filter = RunFilter { limit, before: before.transpose()?, has_successor, ..RunFilter::default() };
    for (parameter, test) in [
        ("status", "status eq"),
        ("since", "starttime ge"),
        ("until", "starttime lt"),
        ("device", "device eq"),
        ("trackingId", "clienttrackingid eq"),
    ] {
        if let Some(value) = given(parameter) {
            narrow(&mut filter, test, value, is_paused)?;
        }
    }
    for condition in words(given("$filter").unwrap_or_default()).chunks(4) {
        match condition {
            [field, operator, value, joint @ ..]
                if joint.iter().all(|word| word.eq_ignore_ascii_case("and")) =>
            {
                narrow(&mut filter, &format!("{field} {operator}").to_ascii_lowercase(), value, is_paused)?;
            }
            _ => return Err(unsupported()),
        }
    }
    Ok(filter)
}

fn narrow(filter: &mut RunFilter, test: &str, value: &str, is_paused: bool) -> Result<(), RestError> {
    match test {
        "status eq" => {
            let all = || RunStatus::LIVE.into_iter().chain(RunStatus::ENDED);
            let matches = |status: RunStatus, is_paused| {
                value.eq_ignore_ascii_case(shown_status(status, is_paused))
                    || (value.eq_ignore_ascii_case("Live") && !status.has_ended())
            };
            if !all().any(|status| matches(status, false)) {
                return Err(RestError::invalid(format!(
                    "{value:?} is not a status: use Running, Waiting, Suspended, Live, Succeeded, Failed or Cancelled"
                )));
            }
            filter.statuses = all().filter(|status| matches(*status, is_paused)).map(i32::from).collect();
            if filter.statuses.is_empty() {
                // An empty list would match every run.
                end_before(filter, 0);
            }
        }
        "starttime ge" => filter.since_ms = parse_timestamp(value)?,
        "starttime gt" => filter.since_ms = parse_timestamp(value)? + 1,
        "starttime lt" => end_before(filter, parse_timestamp(value)?),
        "starttime le" => end_before(filter, parse_timestamp(value)? + 1),
        "device eq" => filter.device = value.to_owned(),
        "clienttrackingid eq" => filter.tracking_id = value.to_owned(),
        _ => return Err(unsupported()),
    }
    Ok(())
}

fn end_before(filter: &mut RunFilter, started_ms: u64) {
    let end = RunId { started_ms, ..RunId::default() };
    filter.before = Some(filter.before.map_or(end, |before| before.min(end)));
}

/// Splits at spaces outside quotes, and removes the quotes. A form-encoded filter has plus signs instead of spaces.
fn words(text: &str) -> Vec<String> {
    let space = if text.contains(' ') { ' ' } else { '+' };
    let mut is_quoted = false;
    let is_separator = |c: char| {
        is_quoted ^= c == '\'';
        !is_quoted && [space, '(', ')'].contains(&c)
    };
    let unquote = |word: &str| {
        word.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\'')).unwrap_or(word).replace("''", "'")
    };
    text.split(is_separator).filter(|word| !word.is_empty()).map(unquote).collect()
}

fn unsupported() -> RestError {
    RestError::invalid(
        "$filter supports `status eq`, `clientTrackingId eq` and comparisons of `startTime`, joined by `and`",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(query: &str) -> Result<RunFilter, RestError> {
        parse(&Query::parse(query), false)
    }

    #[test]
    fn odata_and_plain_parameters_select_the_same_runs() {
        let plain = parsed("status=failed&since=1970-01-01T00:00:01Z&trackingId=it's a and b").unwrap();
        assert_eq!((&plain.statuses[..], plain.since_ms), (&[RunStatus::Failed as i32][..], 1000));
        let odata = "$filter=(Status eq 'Failed') and startTime ge 1970-01-01T00:00:01Z AND ClientTrackingId eq 'it''s a and b'";
        assert_eq!(parsed(odata).unwrap(), plain);
        assert_eq!(parsed("$filter=status+eq+'Failed'").unwrap().statuses, plain.statuses);
    }

    #[test]
    fn a_filter_that_is_not_understood_is_refused() {
        let or = "$filter=status eq 'Failed' or status eq 'Running'";
        for query in [
            or,
            "$filter=status ne 'Failed'",
            "$filter=status",
            "status=Broken",
            "since=soon",
            "$top=0",
            "$skiptoken=1",
        ] {
            assert_eq!(parsed(query).unwrap_err().status, 400, "{query}");
        }
    }
}
