//! Routes of HTTP triggers: `products/{category:alpha}/{id:int?}`, `files/{*path}`.
//!
//! Matching works on decoded paths. If several routes match, the most specific route wins. Segment by segment, a
//! literal ranks before a constrained parameter, then an unconstrained parameter, then a catch-all.

use std::borrow::Cow;
use std::cmp::Ordering;

use fleetline_types::percent;

/// The most segments that a route may have.
const SEGMENTS_MAX: usize = 32;

/// A route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    segments: Vec<Segment>,
    text: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Segment {
    Text(String),
    Parameter {
        name: String,
        constraints: Vec<Constraint>,
        optional: bool,
        default: Option<String>,
    },
    /// Alternating literals and parameters, as in `{name}.{extension}`.
    Mixed(Vec<Segment>),
    Rest {
        name: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Constraint {
    Alpha,
    Bool,
    Integer,
    Number,
    Guid,
    Length(usize, usize),
    Range(i64, i64),
    /// Constraints that are not checked: dates and patterns.
    Free,
}

impl Route {
    /// Reads a route.
    pub(crate) fn parse(text: &str) -> Result<Route, String> {
        let mut segments = Vec::new();
        for part in text.trim_matches('/').split('/').filter(|part| !part.is_empty()) {
            if matches!(segments.last(), Some(Segment::Rest { .. })) {
                return Err(format!("route {text:?} continues after its catch-all parameter"));
            }
            segments.push(segment(part).map_err(|reason| format!("route {text:?}: {reason}"))?);
        }
        if segments.len() > SEGMENTS_MAX {
            return Err(format!("route {text:?} has more than {SEGMENTS_MAX} segments"));
        }
        Ok(Route { segments, text: text.trim_matches('/').to_owned() })
    }

    /// As it was written.
    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// The parameters, when the decoded segments of a path fit.
    pub(crate) fn matches(&self, path: &[String]) -> Option<Vec<(String, String)>> {
        let mut parameters = Vec::new();
        let mut path = path.iter();
        for segment in &self.segments {
            match segment {
                Segment::Text(text) => {
                    if !path.next()?.eq_ignore_ascii_case(text) {
                        return None;
                    }
                }
                Segment::Parameter { name, constraints, optional, default } => match path.next() {
                    Some(value) => {
                        if !constraints.iter().all(|constraint| constraint.fits(value)) {
                            return None;
                        }
                        parameters.push((name.clone(), value.clone()));
                    }
                    None => match default {
                        Some(default) => parameters.push((name.clone(), default.clone())),
                        None if *optional => {}
                        None => return None,
                    },
                },
                Segment::Mixed(parts) => {
                    let value = path.next()?;
                    parameters.extend(mixed(parts, value).or_else(|| match parts.as_slice() {
                        // Without its optional end, and the dot before that.
                        [before @ .., _, Segment::Parameter { optional: true, .. }] => mixed(before, value),
                        _ => None,
                    })?);
                }
                Segment::Rest { name } => {
                    let rest: Vec<&str> = path.by_ref().map(String::as_str).collect();
                    parameters.push((name.clone(), rest.join("/")));
                }
            }
        }
        path.next().is_none().then_some(parameters)
    }

    /// Orders routes so that the more specific route comes first.
    pub(crate) fn by_precision(&self, other: &Route) -> Ordering {
        let ranks = |route: &Route| route.segments.iter().map(Segment::rank).collect::<Vec<u8>>();
        ranks(self).cmp(&ranks(other)).then_with(|| self.text.cmp(&other.text))
    }
}

impl Segment {
    fn rank(&self) -> u8 {
        match self {
            Segment::Text(_) => 0,
            Segment::Mixed(_) => 1,
            Segment::Parameter { constraints, .. } if !constraints.is_empty() => 1,
            Segment::Parameter { .. } => 2,
            Segment::Rest { .. } => 3,
        }
    }
}

/// The parameters of a segment that also has literals. Matching starts at the end, and takes the last occurrence of
/// each literal, as ASP.NET does. So `{name}.{extension}` splits `a.b.c` into `a.b` and `c`.
fn mixed(parts: &[Segment], value: &str) -> Option<Vec<(String, String)>> {
    let mut found = Vec::new();
    let mut rest = value;
    for (at, part) in parts.iter().enumerate().rev() {
        match part {
            Segment::Text(text) => {
                let (before, end) = rest.split_at_checked(rest.len().checked_sub(text.len())?)?;
                rest = end.eq_ignore_ascii_case(text).then_some(before)?;
            }
            Segment::Parameter { name, constraints, .. } => {
                let start = match at.checked_sub(1).map(|before| &parts[before]) {
                    Some(Segment::Text(text)) => {
                        // A parameter has a character at least.
                        let last = rest.char_indices().next_back()?.0;
                        rest[..last].to_ascii_lowercase().rfind(&text.to_ascii_lowercase())? + text.len()
                    }
                    _ => 0,
                };
                let value = rest.get(start..).filter(|value| !value.is_empty())?;
                if !constraints.iter().all(|constraint| constraint.fits(value)) {
                    return None;
                }
                found.push((name.clone(), value.to_owned()));
                rest = &rest[..start];
            }
            Segment::Mixed(_) | Segment::Rest { .. } => return None,
        }
    }
    found.reverse();
    rest.is_empty().then_some(found)
}

/// The texts and parameters of a segment, in order; parameters with their braces.
fn pieces(part: &str) -> Vec<&str> {
    let mut pieces = Vec::new();
    let mut start = 0;
    let mut depth = 0_usize;
    for (at, c) in part.char_indices() {
        let edge = match c {
            '{' => {
                depth += 1;
                (depth == 1).then_some(at)
            }
            '}' => {
                depth = depth.saturating_sub(1);
                (depth == 0).then_some(at + 1)
            }
            _ => None,
        };
        if let Some(edge) = edge.filter(|edge| *edge > start) {
            pieces.push(&part[start..edge]);
            start = edge;
        }
    }
    pieces.extend(Some(&part[start..]).filter(|rest| !rest.is_empty()));
    pieces
}

fn segment(part: &str) -> Result<Segment, String> {
    let pieces = pieces(part);
    if pieces.len() > 1 {
        let parts = pieces.into_iter().map(segment).collect::<Result<Vec<_>, _>>()?;
        let is_good =
            |(at, part): (usize, &Segment)| match (part, at.checked_sub(1).map(|before| &parts[before])) {
                (Segment::Text(_), _) => true,
                // As in ASP.NET, only a parameter after the last dot may be optional.
                (Segment::Parameter { optional: true, default: None, .. }, Some(Segment::Text(text))) => {
                    text == "." && at + 1 == parts.len() && at > 1
                }
                (Segment::Parameter { optional: false, default: None, .. }, before) => {
                    matches!(before, None | Some(Segment::Text(_)))
                }
                _ => false,
            };
        return if parts.iter().enumerate().all(is_good) {
            Ok(Segment::Mixed(parts))
        } else {
            Err(format!("segment {part:?} has a parameter in an invalid position"))
        };
    }
    let Some(inner) = part.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')) else {
        return if part.contains(['{', '}']) {
            Err(format!("segment {part:?} has an unmatched brace"))
        } else {
            Ok(Segment::Text(part.to_owned()))
        };
    };
    if let Some(name) = inner.strip_prefix('*') {
        return Ok(Segment::Rest { name: name.trim_start_matches('*').to_owned() });
    }
    let (inner, default) = match inner.split_once('=') {
        Some((inner, default)) => (inner, Some(default.to_owned())),
        None => (inner, None),
    };
    let (inner, optional) = match inner.strip_suffix('?') {
        Some(inner) => (inner, true),
        None => (inner, false),
    };
    let mut parts = inner.split(':');
    let name = parts.next().unwrap_or_default().trim().to_owned();
    if name.is_empty() || name.contains(['{', '}']) {
        return Err(format!("segment {part:?} has no name"));
    }
    let constraints = parts.map(constraint).collect::<Result<Vec<_>, _>>()?;
    Ok(Segment::Parameter { name, constraints, optional, default })
}

fn constraint(text: &str) -> Result<Constraint, String> {
    let (name, argument) = match text.split_once('(') {
        Some((name, rest)) => (name, rest.strip_suffix(')').unwrap_or(rest)),
        None => (text, ""),
    };
    let number =
        |text: &str| text.trim().parse::<i64>().map_err(|_| format!("constraint {text:?} has no number"));
    let size = |text: &str| number(text).map(|number| usize::try_from(number).unwrap_or(0));
    Ok(match name.trim().to_ascii_lowercase().as_str() {
        "alpha" => Constraint::Alpha,
        "bool" => Constraint::Bool,
        "int" | "long" => Constraint::Integer,
        "decimal" | "double" | "float" => Constraint::Number,
        "guid" => Constraint::Guid,
        "length" => match argument.split_once(',') {
            Some((least, most)) => Constraint::Length(size(least)?, size(most)?),
            None => Constraint::Length(size(argument)?, size(argument)?),
        },
        "minlength" => Constraint::Length(size(argument)?, usize::MAX),
        "maxlength" => Constraint::Length(0, size(argument)?),
        "min" => Constraint::Range(number(argument)?, i64::MAX),
        "max" => Constraint::Range(i64::MIN, number(argument)?),
        "range" => match argument.split_once(',') {
            Some((least, most)) => Constraint::Range(number(least)?, number(most)?),
            None => return Err("constraint range needs two numbers".to_owned()),
        },
        "datetime" | "regex" | "required" | "" => Constraint::Free,
        other => return Err(format!("constraint {other:?} is not known")),
    })
}

impl Constraint {
    fn fits(&self, value: &str) -> bool {
        match self {
            Constraint::Alpha => !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_alphabetic()),
            Constraint::Bool => value.eq_ignore_ascii_case("true") || value.eq_ignore_ascii_case("false"),
            Constraint::Integer => value.parse::<i64>().is_ok(),
            Constraint::Number => value.parse::<f64>().is_ok_and(f64::is_finite),
            Constraint::Guid => {
                let digits = value.bytes().filter(u8::is_ascii_hexdigit).count();
                digits == 32 && value.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit())
            }
            Constraint::Length(least, most) => (*least..=*most).contains(&value.chars().count()),
            Constraint::Range(least, most) => {
                value.parse::<i64>().is_ok_and(|value| (*least..=*most).contains(&value))
            }
            Constraint::Free => true,
        }
    }
}

/// Decodes the segments of a path; `None` if a segment is invalid.
pub(crate) fn segments(path: &str) -> Option<Vec<String>> {
    path.split('/').filter(|part| !part.is_empty()).map(decoded).collect()
}

/// The text without its escapes; `None` when one is broken.
pub(crate) fn decoded(text: &str) -> Option<String> {
    percent::decode(text).ok().map(Cow::into_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(route: &str, path: &str, expected: Option<&[(&str, &str)]>) {
        let found = Route::parse(route).unwrap().matches(&segments(path).unwrap());
        let expected = expected.map(|pairs| {
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect::<Vec<_>>()
        });
        assert_eq!(found, expected, "{route} {path}");
    }

    #[test]
    fn matching() {
        check("hello", "/hello", Some(&[]));
        check("Hello", "/hello/", Some(&[]));
        check("hello", "/hello/x", None);
        check("p/{c:alpha}/{id:int?}", "p/shoes/5", Some(&[("c", "shoes"), ("id", "5")]));
        check("p/{c:alpha}/{id:int?}", "p/shoes", Some(&[("c", "shoes")]));
        check("p/{c:alpha}/{id:int?}", "p/shoes/x", None);
        check("p/{c:alpha}/{id:int?}", "p/5", None);
        check("p/{id=7}", "p", Some(&[("id", "7")]));
        check("f/{*path}", "f/a/b%20c", Some(&[("path", "a/b c")]));
        check("f/{*path}", "f", Some(&[("path", "")]));
        check("{x:range(1,9)}", "10", None);
        check("{x:length(2)}/{y:minlength(3)}", "ab/abc", Some(&[("x", "ab"), ("y", "abc")]));
        check(
            "{x:guid}",
            "0f8fad5b-d9cb-469f-a165-70867728950e",
            Some(&[("x", "0f8fad5b-d9cb-469f-a165-70867728950e")]),
        );
        check("files/{name}.{ext}", "files/a.b.c", Some(&[("name", "a.b"), ("ext", "c")]));
        check("files/{name}.{ext}", "files/a.", None);
        check("files/{name}.{ext}", "files/.c", None);
        check("files/{name}.{ext}", "files/c", None);
        check("files/{name}.{ext?}", "files/a.b", Some(&[("name", "a"), ("ext", "b")]));
        check("files/{name}.{ext?}", "files/a", Some(&[("name", "a")]));
        check("v{n:int}-{rest}x", "v12-ax", Some(&[("n", "12"), ("rest", "a")]));
        check("v{n:int}-{rest}x", "va-ax", None);
        // A slash that is encoded stays in its segment.
        check("{a}", "a%2Fb", Some(&[("a", "a/b")]));
    }

    #[test]
    fn refusals() {
        for text in [
            "{}",
            "{a:nope}",
            "{a}{b}",
            "a{b?}",
            "a{b",
            "a}b",
            "a{*b}",
            "{*rest}/more",
            "{x:range(1)}",
            "{x:min(a)}",
        ] {
            assert!(Route::parse(text).is_err(), "{text}");
        }
        assert_eq!(segments("/%zz"), None);
        assert_eq!(segments("/%ff"), None);
    }

    #[test]
    fn text_before_parameters_before_the_rest() {
        let mut routes: Vec<Route> = ["{*all}", "p/{id}", "p/{id:int}", "p/new"]
            .iter()
            .map(|text| Route::parse(text).unwrap())
            .collect();
        routes.sort_by(Route::by_precision);
        let texts: Vec<&str> = routes.iter().map(Route::text).collect();
        assert_eq!(texts, ["p/new", "p/{id:int}", "p/{id}", "{*all}"]);
    }
}
