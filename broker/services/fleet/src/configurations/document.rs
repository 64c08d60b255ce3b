//! The stored form of a configuration, and the checks of the requests that create or change it.

use std::collections::BTreeMap;

use fleetline_hub::http::rest::RestError;
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::names::check_module_id;
use fleetline_query::{Filter, Statement, Table as Source};
use fleetline_runtime::{Codec, Table};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::paths::{self, DESIRED, Object};
use crate::device_changes::TARGET_PATHS;

/// The configurations by ID, in the catalog partition.
pub(crate) const CONFIGURATIONS: Table<Configuration> = Table::new("fleet/config/", Codec::json());

/// The module whose twin has the assignments of an Edge device's deployments.
pub(super) const EDGE_AGENT: &str = "$edgeAgent";
const ID_BYTES_MAX: usize = 128;
const METRICS_MAX: usize = 5;
/// The words before the condition of a module configuration.
const MODULE_PREFIX: [&str; 3] = ["from", "devices.modules", "where"];

/// A configuration or an Edge deployment. Stored as JSON.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Configuration {
    /// Identifies its assignments and its pass.
    pub(super) number: u64,
    /// Counts its changes, for the etag.
    pub(super) version: u64,
    /// Counts the changes that need a new pass.
    pub(super) revision: u64,
    /// Unique within the catalog, so that it decides between equal priorities.
    pub(super) created_ms: u64,
    pub(super) updated_ms: u64,
    /// It is hidden, and is being removed from twins.
    pub(super) deleted: bool,
    pub(super) schema_version: String,
    pub(super) priority: u32,
    pub(super) target_condition: String,
    pub(super) labels: BTreeMap<String, String>,
    /// The queries of its custom metrics, by name.
    pub(super) metrics: BTreeMap<String, String>,
    pub(super) content: Content,
}

/// Values by twin path. The JSON form is also that of the REST API.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Content {
    #[serde(rename = "deviceContent")]
    Device(Object),
    #[serde(rename = "moduleContent")]
    Module(Object),
    /// The values for each module of an Edge device.
    #[serde(rename = "modulesContent")]
    Edge(BTreeMap<String, Object>),
}

impl Content {
    /// Whether it is an Edge deployment that sets the whole manifest. Other deployments are layers.
    pub(super) fn is_base_deployment(&self) -> bool {
        matches!(self, Content::Edge(modules) if modules.get(EDGE_AGENT).is_some_and(|values| values.contains_key(DESIRED)))
    }

    /// The twins that its target condition is tested on.
    pub(super) fn source(&self) -> Source {
        if matches!(self, Content::Module(_)) { Source::Modules } else { Source::Devices }
    }

    /// Parses a target condition for this content. An empty condition targets nothing.
    pub(super) fn target(&self, text: &str) -> Result<Option<Filter>, String> {
        let Some((source, filter)) = parse_target(text)? else { return Ok(None) };
        match self {
            Content::Module(_) if source != Source::Modules => {
                Err(format!("the condition for moduleContent must start with `{}`", MODULE_PREFIX.join(" ")))
            }
            _ if source != self.source() => Err("only moduleContent can target modules".to_owned()),
            Content::Edge(_) => {
                Filter::parse(&format!("capabilities.iotEdge = true AND ({})", filter.text()))
                    .map(Some)
                    .map_err(|error| error.to_string())
            }
            _ => Ok(Some(filter)),
        }
    }
}

/// Parses a target condition for devices or for modules. An error has its position.
pub(super) fn parse_target(text: &str) -> Result<Option<(Source, Filter)>, String> {
    if text.trim().is_empty() {
        return Ok(None);
    }
    let (source, condition) = match MODULE_PREFIX.into_iter().try_fold(text, after_word) {
        Some(rest) => {
            // Blanks take the place of the prefix, so that an error's position refers to the whole text.
            let prefix = text[..text.len() - rest.len()].replace(|c| c != '\n', " ");
            (Source::Modules, prefix + rest)
        }
        None => (Source::Devices, text.to_owned()),
    };
    let filter = Filter::parse(&condition).map_err(|error| error.to_string())?;
    filter.restrict(TARGET_PATHS).map_err(|error| error.to_string())?;
    Ok(Some((source, filter)))
}

fn after_word<'a>(text: &'a str, word: &str) -> Option<&'a str> {
    let (found, rest) = text.trim_start().split_at_checked(word.len())?;
    found.eq_ignore_ascii_case(word).then_some(rest)
}

/// Parses the query of a custom metric.
pub(super) fn parse_metric(text: &str) -> Result<Statement, String> {
    let statement = Statement::parse(text).map_err(|error| error.to_string())?;
    if statement.is_aggregate() {
        return Err(
            "a metric is the number of rows, so select a field such as deviceId instead of an aggregate"
                .to_owned(),
        );
    }
    Ok(statement)
}

/// Checks the ID of a new configuration by the rules of Azure IoT Hub.
pub(super) fn check_id(id: &str) -> Result<(), RestError> {
    let is_allowed =
        |c: char| c.is_ascii_graphic() && !c.is_ascii_uppercase() && !r#"&^[]{}\|"<>/"#.contains(c);
    if (1..=ID_BYTES_MAX).contains(&id.len()) && id.chars().all(is_allowed) {
        return Ok(());
    }
    Err(RestError::invalid(format!(
        r#"the ID of a configuration has 1 to {ID_BYTES_MAX} lower-case letters, digits and symbols other than & ^ [ ] {{ }} \ | < > / and the double quote"#
    )))
}

/// The body of `PUT /configurations/{id}`. The SDKs send `null` or an empty object for the parts that they don't use.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Given {
    pub(super) id: Option<String>,
    schema_version: Option<String>,
    priority: Option<u32>,
    target_condition: Option<String>,
    labels: Option<BTreeMap<String, String>>,
    metrics: Option<GivenMetrics>,
    content: Option<GivenContent>,
}

#[derive(Deserialize)]
struct GivenMetrics {
    queries: Option<BTreeMap<String, String>>,
}

/// The content in a request.
#[derive(Deserialize)]
pub(super) struct GivenContent {
    #[serde(rename = "deviceContent")]
    device: Option<Object>,
    #[serde(rename = "moduleContent")]
    module: Option<Object>,
    #[serde(rename = "modulesContent")]
    edge: Option<BTreeMap<String, Object>>,
}

fn invalid_content(text: impl Into<String>) -> RestError {
    RestError::coded(ErrorCode::InvalidConfigurationContent, text.into())
}

impl GivenContent {
    /// The checked content; `None` if all parts are empty.
    pub(super) fn checked(&self) -> Result<Option<Content>, RestError> {
        let mut parts = [
            self.device.clone().filter(|values| !values.is_empty()).map(Content::Device),
            self.module.clone().filter(|values| !values.is_empty()).map(Content::Module),
            self.edge.clone().filter(|modules| !modules.is_empty()).map(Content::Edge),
        ]
        .into_iter()
        .flatten();
        let Some(content) = parts.next() else { return Ok(None) };
        if parts.next().is_some() {
            return Err(invalid_content("give only one of deviceContent, moduleContent and modulesContent"));
        }
        match &content {
            Content::Module(values) if values.contains_key(EDGE_AGENT) => {
                return Err(invalid_content(
                    "moduleContent has the module $edgeAgent, like an old deployment manifest: rename it to modulesContent",
                ));
            }
            Content::Device(values) | Content::Module(values) => {
                paths::check(values).map_err(invalid_content)?
            }
            Content::Edge(modules) => {
                for (module, values) in modules {
                    let checked = check_module_id(module).map_err(|error| error.to_string());
                    let checked = checked.and_then(|()| paths::check(values));
                    checked.map_err(|error| invalid_content(format!("module {module:?}: {error}")))?;
                }
            }
        }
        Ok(Some(content))
    }
}

impl Given {
    /// A new configuration.
    pub(super) fn create(&self, number: u64, now_ms: u64) -> Result<Configuration, RestError> {
        let content = self.content()?;
        let content =
            content.ok_or_else(|| invalid_content("give deviceContent, moduleContent or modulesContent"))?;
        let blank = Configuration {
            number,
            version: 0,
            revision: 1,
            created_ms: now_ms,
            updated_ms: now_ms,
            deleted: false,
            schema_version: self.schema_version.clone().unwrap_or_else(|| "1.0".to_owned()),
            priority: 0,
            target_condition: String::new(),
            labels: BTreeMap::new(),
            metrics: BTreeMap::new(),
            content,
        };
        self.update(&blank, now_ms)
    }

    /// `old` with the fields that can change.
    pub(super) fn update(&self, old: &Configuration, now_ms: u64) -> Result<Configuration, RestError> {
        let as_json = |content: &Content| normalized(&serde_json::json!(content));
        if self.content()?.is_some_and(|content| as_json(&content) != as_json(&old.content)) {
            let text = "the content of a configuration can't change: create another configuration, and delete this one";
            return Err(RestError::coded(ErrorCode::CannotModifyImmutableConfigurationContent, text));
        }
        let target_condition = self.target_condition.clone().unwrap_or_default();
        old.content.target(&target_condition).map_err(|error| {
            RestError::coded(
                ErrorCode::InvalidConfigurationTargetCondition,
                format!("targetCondition: {error}"),
            )
        })?;
        let priority = self.priority.unwrap_or(0);
        let needs_pass = priority != old.priority || target_condition != old.target_condition;
        Ok(Configuration {
            version: old.version + 1,
            revision: old.revision + u64::from(needs_pass),
            updated_ms: now_ms.max(old.updated_ms),
            priority,
            target_condition,
            labels: self.labels.clone().unwrap_or_default(),
            metrics: self.metrics()?,
            ..old.clone()
        })
    }

    fn content(&self) -> Result<Option<Content>, RestError> {
        self.content.as_ref().map_or(Ok(None), GivenContent::checked)
    }

    /// As in Azure IoT Hub, an invalid query is stored. It gets no result.
    fn metrics(&self) -> Result<BTreeMap<String, String>, RestError> {
        let invalid =
            |text: String| RestError::coded(ErrorCode::InvalidConfigurationCustomMetricsQuery, text);
        let queries = self.metrics.as_ref().and_then(|metrics| metrics.queries.clone()).unwrap_or_default();
        if queries.len() > METRICS_MAX {
            return Err(invalid(format!("a configuration has at most {METRICS_MAX} metrics")));
        }
        Ok(queries)
    }
}

/// A value without the differences that SDKs introduce when they send back what they have read: they write `5` as `5.0`,
/// and omit members that are `null`.
fn normalized(value: &Value) -> Value {
    match value {
        Value::Number(number) => number.as_f64().into(),
        Value::Array(items) => items.iter().map(normalized).collect(),
        Value::Object(members) => {
            let members = members.iter().filter(|(_, value)| !value.is_null());
            members.map(|(name, value)| (name.clone(), normalized(value))).collect::<Object>().into()
        }
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_is_pinned() {
        let golden = concat!(
            r#"{"number":7,"version":1,"revision":2,"createdMs":5,"updatedMs":5,"deleted":false,"schemaVersion":"1.0","#,
            r#""priority":3,"targetCondition":"*","labels":{"a":"b"},"metrics":{"m":"SELECT * FROM devices"},"#,
            r#""content":{"deviceContent":{"properties.desired.x":1}}}"#
        );
        let request = golden
            .replace(r#"{"m":"SELECT * FROM devices"}"#, r#"{"queries":{"m":"SELECT * FROM devices"}}"#);
        let configuration = serde_json::from_str::<Given>(&request).unwrap().create(7, 5).unwrap();
        assert_eq!(serde_json::to_string(&configuration).unwrap(), golden);
        assert_eq!(serde_json::from_str::<Configuration>(golden).unwrap(), configuration);
    }

    #[test]
    fn an_error_in_a_module_condition_has_its_position_in_the_whole_text() {
        let error = parse_target("FROM devices.modules\n  WHERE status = 'enabled'").unwrap_err();
        assert!(error.starts_with("line 2, column 9"), "{error}");
    }
}
