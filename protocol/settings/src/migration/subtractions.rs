//! Rewrites `sensor-1` as `sensor - 1`, for the routes of endpoints that never read such a text as a name.

use fleetline_query::{Expression, Projection};

/// The paths that a condition or a select list can read. `None` if it isn't valid.
fn paths(text: &str, is_select: bool) -> Option<Vec<String>> {
    let paths = if is_select {
        Projection::parse_with_aggregates(text).ok()?.paths().clone()
    } else {
        Expression::parse(text).ok()?.paths().clone()
    };
    Some(paths.all().map(|path| path.0.join(".")).collect())
}

fn hyphens(paths: &[String]) -> usize {
    paths.iter().map(|path| path.matches('-').count()).sum()
}

/// The text with spaces around each hyphen that has two readings. `None` if it has no such hyphen.
pub(super) fn with_spaces(text: &str, is_select: bool) -> Option<String> {
    let is_candidate = |at: &usize| {
        !text[..*at].ends_with(' ') && text[at + 1..].starts_with(|next: char| next.is_ascii_digit())
    };
    let mut rewritten: Option<String> = None;
    for at in text.rmatch_indices('-').map(|(at, _)| at).filter(is_candidate) {
        let current = rewritten.as_deref().unwrap_or(text);
        let spaced = format!("{} - {}", &current[..at], &current[at + 1..]);
        let (old, new) = (paths(current, is_select)?, paths(&spaced, is_select));
        // The parser decides: the spaces must remove the reading as a name, and change nothing else.
        if new.is_some_and(|new| hyphens(&new) < hyphens(&old) && new.iter().all(|path| old.contains(path))) {
            rewritten = Some(spaced);
        }
    }
    rewritten
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_hyphen_with_two_readings_gets_spaces() {
        let spaced = with_spaces("$body.a-1 + $body.b-2 > $body.a-1 AND id = 'a-1'", false);
        assert_eq!(spaced.as_deref(), Some("$body.a - 1 + $body.b - 2 > $body.a - 1 AND id = 'a-1'"));
        assert_eq!(with_spaces("AVG($body.t-273) AS t", true).as_deref(), Some("AVG($body.t - 273) AS t"));
        for text in ["$body.[[a-1]] > 1e-3", "$body.a-01 > -1", "$body.a-1.b = 1", "$body.a - 1 = 0", "a-1 >"]
        {
            assert_eq!(with_spaces(text, false), None, "{text}");
        }
    }
}
