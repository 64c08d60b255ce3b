//! The field `window` of a route: its length, and what it can be combined with.
//!
//! A window is recomputed from the log whenever it is needed. These checks refuse what would make that ambiguous.

use std::ops::RangeInclusive;
use std::time::Duration;

use fleetline_query::Projection;
use fleetline_types::Feature;
use fleetline_values::parse_duration;
use serde_json::Value;

use super::{BUILT_IN, Route, Routing, Source};
use crate::LevelRequirement;

type Checked = Result<(), String>;

const SECONDS: RangeInclusive<u64> = 10..=3600;

pub(super) const DEVICE_TIME_LEVEL: LevelRequirement = LevelRequirement {
    level: Feature::DeviceTimeWindows.level(),
    feature: "windows that follow the device's time",
    applies_to: |routing| {
        let mut routes = routing["routes"].as_array().into_iter().flatten();
        routes.any(|route| route["time"].as_str().is_some_and(|time| !time.is_empty()))
    },
};

fn parse_ms(text: &str) -> Result<u64, String> {
    let length: Duration =
        parse_duration(text).map_err(|error| format!("{text:?} is not {}", error.expected()))?;
    if length.subsec_nanos() > 0 || !SECONDS.contains(&length.as_secs()) {
        return Err(format!("{text:?} is not a whole number of seconds from 10s to 1h"));
    }
    Ok(length.as_secs() * 1000)
}

pub(super) fn length(text: &str) -> Checked {
    if text.is_empty() { Ok(()) } else { parse_ms(text).map(drop) }
}

impl Route {
    /// The length of its windows in milliseconds, if it has a valid `window`.
    pub fn window_ms(&self) -> Option<u64> {
        if self.window.is_empty() { None } else { parse_ms(&self.window).ok() }
    }
}

impl Routing {
    /// The length of the windows in milliseconds, which the enabled routes of an endpoint share.
    pub fn window_ms(&self, endpoint: &str) -> Option<u64> {
        let is_own =
            |route: &&Route| route.is_enabled && route.endpoint_names.iter().any(|name| name == endpoint);
        self.routes.iter().filter(is_own).find_map(Route::window_ms)
    }
}

/// The failed checks of a route, each with its field.
pub(super) fn route_checks(route: &Route, routing: &Value) -> Vec<(&'static str, Checked)> {
    if route.window.is_empty() {
        let given = [("groupBy", &route.group_by), ("time", &route.time)]
            .into_iter()
            .filter(|(_, text)| !text.trim().is_empty());
        return given
            .map(|(field, _)| (field, Err("needs a route with a window, such as 1m".to_owned())))
            .collect();
    }
    let Some(window_ms) = route.window_ms() else { return Vec::new() };
    let lacks_aggregate = route.select.trim().is_empty()
        || Projection::parse_with_aggregates(&route.select).is_ok_and(|select| !select.has_aggregates());
    let mistakes = [
        (
            "select",
            lacks_aggregate,
            "a route with a window needs an aggregate, such as AVG($body.temp) AS temp",
        ),
        ("source", route.source == Source::Stream, "a route with a window can't read a named stream"),
    ];
    let mistakes = mistakes.into_iter().filter(|(_, is_made, _)| *is_made);
    let mut checks: Vec<_> = mistakes.map(|(field, _, text)| (field, Err(text.to_owned()))).collect();
    if route.is_enabled {
        let checked =
            route.endpoint_names.iter().try_for_each(|name| check_endpoint(name, window_ms, routing));
        checks.push(("window", checked));
        if !route.time.trim().is_empty() {
            checks.push((
                "time",
                route.endpoint_names.iter().try_for_each(|name| takes_updates(name, routing)),
            ));
        }
    }
    checks
}

/// A late reading updates the result of a window by the device's time.
fn takes_updates(name: &str, routing: &Value) -> Checked {
    if routing["endpoints"][name]["onConflict"] == "ignore" {
        return Err(format!(
            "the endpoint {name} would skip the updated results of a window: replace its onConflict with upsertKey"
        ));
    }
    Ok(())
}

fn check_endpoint(name: &str, window_ms: u64, routing: &Value) -> Checked {
    if name == BUILT_IN {
        return Err("the built-in endpoint can't have windows: use an endpoint of the kind stream".to_owned());
    }
    let text = |item: &Value, field: &str| item[field].as_str().unwrap_or_default().to_owned();
    for other in of_endpoint(&routing["routes"], name).filter(|other| other["isEnabled"] != false) {
        if parse_ms(&text(other, "window")).ok() != Some(window_ms) {
            return Err(format!(
                "the routes of the endpoint {name} must have the same window, but the route {:?} differs: give it an endpoint of its own",
                text(other, "name")
            ));
        }
    }
    match of_endpoint(&routing["enrichments"], name).find(|found| text(found, "value").starts_with("$twin."))
    {
        Some(found) => Err(format!(
            "windows can't read $twin, as the enrichment {:?} of the endpoint {name} does",
            text(found, "key")
        )),
        None => Ok(()),
    }
}

/// The routes or enrichments in a list that name an endpoint.
fn of_endpoint<'a>(list: &'a Value, name: &'a str) -> impl Iterator<Item = &'a Value> {
    let names_it = move |item: &&Value| {
        item["endpointNames"].as_array().into_iter().flatten().any(|other| other == name)
    };
    list.as_array().into_iter().flatten().filter(names_it)
}
