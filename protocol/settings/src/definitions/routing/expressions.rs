//! Parses the expressions in the setting `routing`, and checks the names that they use.
//!
//! Validation and evaluation both call these functions, so a stored route can always be evaluated.

use fleetline_query::{Expression, GroupingKey, InvalidQuery, Path, Projection, TextTemplate, shown};

use super::{Route, Source};

/// The parts of a twin that routes can read.
const TWIN_PARTS: [&str; 3] = ["tags", "properties.desired", "properties.reported"];

/// The value of `time` that stands for the creation time of a message, as Azure's SDKs and IoT Central set it.
pub const DEVICE_TIME: &str = "device";
const CREATION_TIME: &str = "$creation-time-utc ?? iothub-creation-time-utc";

/// A mistake in an expression of a route.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{field}: {error}")]
pub struct InvalidField {
    /// `condition`, `each`, `select`, `groupBy` or `time`.
    pub field: &'static str,
    /// The mistake and its position.
    pub error: InvalidQuery,
}

/// The expressions of a route. A field that is blank in the route is `None`.
#[derive(Clone, Debug)]
pub struct ParsedRoute {
    /// See [`Route::condition`].
    pub condition: Option<Expression>,
    /// See [`Route::each`].
    pub each: Option<Expression>,
    /// See [`Route::select`].
    pub select: Option<Projection>,
    /// [`Route::group_by`], with the selected values that name a sensor. A result's name then fits all its values.
    pub group_by: Option<GroupingKey>,
    /// See [`Route::time`].
    pub time: Option<Expression>,
}

impl ParsedRoute {
    /// Parses the expressions of a route.
    ///
    /// # Errors
    /// For the first expression with invalid syntax, or with a name that the route can't have.
    pub fn new(route: &Route) -> Result<ParsedRoute, InvalidField> {
        let has_twin = !matches!(route.source, Source::Topics | Source::Stream);
        let has_item = !route.each.trim().is_empty();
        let has_window = !route.window.is_empty();
        let each = unless_blank("each", &route.each, |text| {
            let parsed = Expression::parse_each(text)?;
            parsed.paths().check(|path| check_path(path, has_twin, false))?;
            if has_window {
                parsed.paths().check(|path| check_in_window(path).and(check_outside_window(path)))?;
            }
            Ok(parsed)
        });
        let has_parent = matches!(&each, Ok(Some(each)) if each.has_wildcards());
        let check = |path: &Path| match path.0.first() {
            Some(root) if has_parent && root.eq_ignore_ascii_case("$parent") => Ok(()),
            _ if has_window => check_in_window(path).and(check_path(path, has_twin, has_item)),
            _ => check_path(path, has_twin, has_item),
        };
        let expression = |text: &str| -> Result<Expression, InvalidQuery> {
            let parsed = Expression::parse(text)?;
            parsed.paths().check(check)?;
            if has_window {
                parsed.paths().check(check_outside_window)?;
            }
            Ok(parsed)
        };
        let projection = |text: &str| -> Result<Projection, InvalidQuery> {
            let parsed = parse_select(text, has_window)?;
            parsed.paths().check(check)?;
            Ok(parsed)
        };
        let key = |text: &str| -> Result<GroupingKey, InvalidQuery> {
            let parsed = GroupingKey::parse(text)?;
            parsed.paths().check(|path| check(path).and(check_outside_window(path)))?;
            Ok(parsed)
        };
        let each = each?;
        let condition = unless_blank("condition", &route.condition, expression)?;
        let select = unless_blank("select", &route.select, projection)?;
        let mut group_by = unless_blank("groupBy", &route.group_by, key)?;
        if let Some(select) = select.as_ref().filter(|_| has_window) {
            let is_implicit = group_by.is_none();
            group_by = select
                .extend_key(group_by, |path| names_part_of_device(path) || (is_implicit && is_content(path)));
        }
        let is_device_time = route.time.trim().eq_ignore_ascii_case(DEVICE_TIME);
        let time =
            unless_blank("time", if is_device_time { CREATION_TIME } else { &route.time }, expression)?;
        Ok(ParsedRoute { condition, each, select, group_by, time })
    }
}

fn has_root(path: &Path, names: &[&str]) -> bool {
    path.0.first().is_some_and(|root| names.iter().any(|name| root.eq_ignore_ascii_case(name)))
}

fn names_part_of_device(path: &Path) -> bool {
    has_root(path, &["$connectionModuleId", "$dt-subject"])
}

/// Whether the path reads the body or an application property.
fn is_content(path: &Path) -> bool {
    has_root(path, &["$body", "$item", "$key", "$parent"])
        || path.0.first().is_some_and(|root| !root.starts_with('$'))
}

fn parse_select(text: &str, has_window: bool) -> Result<Projection, InvalidQuery> {
    if has_window {
        return Projection::parse_with_aggregates(text);
    }
    Projection::parse(text).map_err(|error| match Projection::parse_with_aggregates(text) {
        Ok(_) => InvalidQuery {
            message: "an aggregate needs a route with a window, such as 1m".to_owned(),
            ..error
        },
        Err(_) => error,
    })
}

fn check_in_window(path: &Path) -> Result<(), String> {
    if path.0.first().is_some_and(|root| root.eq_ignore_ascii_case("$twin")) {
        return Err("a route with a window can't read $twin".to_owned());
    }
    Ok(())
}

fn check_outside_window(path: &Path) -> Result<(), String> {
    let is_limit =
        |root: &&String| ["$windowStart", "$windowEnd"].iter().any(|name| root.eq_ignore_ascii_case(name));
    path.0.first().filter(is_limit).map_or(Ok(()), |root| Err(format!("{root} is available only in select")))
}

fn unless_blank<T>(
    field: &'static str,
    text: &str,
    parse: impl FnOnce(&str) -> Result<T, InvalidQuery>,
) -> Result<Option<T>, InvalidField> {
    if text.trim().is_empty() {
        return Ok(None);
    }
    parse(text).map(Some).map_err(|error| InvalidField { field, error })
}

/// Parses the template of an endpoint.
///
/// # Errors
/// For invalid syntax, and for `$twin` and `$item`, which are no longer available at delivery.
pub fn parse_template(text: &str) -> Result<TextTemplate, InvalidQuery> {
    let template = TextTemplate::parse(text)?;
    template.paths().check(|path| match path.0.first().map(|root| root.to_ascii_lowercase()).as_deref() {
        Some(root @ ("$twin" | "$item")) => {
            Err(format!("a template can't read {root}: select the value in the route, and use its name"))
        }
        _ => check_path(path, false, false),
    })?;
    Ok(template)
}

fn check_path(path: &Path, has_twin: bool, has_item: bool) -> Result<(), String> {
    let Some((root, rest)) = path.0.split_first() else { return Ok(()) };
    match root.to_ascii_lowercase().as_str() {
        "$twin" if !has_twin => Err("$twin is available only for messages and events of devices".to_owned()),
        "$twin" if !is_twin_path(rest, str::eq_ignore_ascii_case) => Err(twin_path_error()),
        "$item" if !has_item => {
            Err("$item is available only in the condition and select of a route with each".to_owned())
        }
        "$body" | "$twin" | "$item" => Ok(()),
        other if other.starts_with('$') && !rest.is_empty() => {
            Err(format!("{} has no fields: use $body, $twin or $item", shown(root)))
        }
        _ => Ok(()),
    }
}

fn is_twin_path(names: &[String], is_same: fn(&str, &str) -> bool) -> bool {
    TWIN_PARTS.iter().any(|part| {
        let mut names = names.iter();
        part.split('.').all(|name| names.next().is_some_and(|found| is_same(found, name)))
    })
}

fn twin_path_error() -> String {
    format!("a path in the twin must begin with $twin.{}", TWIN_PARTS.join(" or $twin."))
}

/// The meaning of [`super::Enrichment::value`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EnrichmentValue {
    /// The text itself.
    Text,
    /// The name of the hub.
    HubName,
    /// The value at this path in the sender's twin.
    Twin(Path),
}

impl EnrichmentValue {
    /// Parses a value.
    ///
    /// # Errors
    /// For a path outside the tags and properties of the twin.
    pub fn parse(text: &str) -> Result<EnrichmentValue, String> {
        if text.eq_ignore_ascii_case("$iothubname") {
            return Ok(EnrichmentValue::HubName);
        }
        let Some(path) = text.strip_prefix("$twin.") else { return Ok(EnrichmentValue::Text) };
        let names: Vec<String> = path.split('.').map(str::to_owned).collect();
        if is_twin_path(&names, str::eq) {
            Ok(EnrichmentValue::Twin(Path(names)))
        } else {
            Err(twin_path_error())
        }
    }
}
