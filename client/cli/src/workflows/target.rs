//! The arguments that several `workflows` commands share: the name of an app or a workflow, and points in time.

use std::fmt;
use std::time::{SystemTime, UNIX_EPOCH};

use fleetline_types::utc::format_time;
use fleetline_values::{parse_duration, parse_time};
use http::Method;

use crate::CliError;
use crate::rest::{Call, Rest};

/// An app, or one of its workflows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) app: String,
    pub(super) workflow: Option<String>,
}

impl Target {
    /// Parses `APP` or `APP/WORKFLOW`.
    pub(super) fn parse(text: &str) -> Result<Target, String> {
        let (app, workflow) = text.split_once('/').map_or((text, None), |(app, name)| (app, Some(name)));
        // An unset variable in `delete plant/$NAME` must not select the whole app.
        if app.is_empty() || workflow == Some("") {
            return Err("write APP or APP/WORKFLOW".to_owned());
        }
        Ok(Target { app: app.to_owned(), workflow: workflow.map(str::to_owned) })
    }

    /// Parses `APP/WORKFLOW`.
    pub(super) fn parse_workflow(text: &str) -> Result<Target, String> {
        let target = Target::parse(text).ok().filter(|target| target.workflow.is_some());
        target.ok_or_else(|| "write APP/WORKFLOW, as `fleetline workflows list` shows it".to_owned())
    }

    /// A request for a path below the app or the workflow.
    pub(super) fn call(&self, method: Method, below: &[&str]) -> Call {
        let mut path = vec!["workflows", self.app.as_str()];
        path.extend(self.workflow.as_deref());
        path.extend(below);
        Call::new(method, &path)
    }

    /// Limits a request about all workflows to this target.
    pub(super) fn narrow(&self, call: Call) -> Call {
        call.query("app", &self.app).query("workflow", self.workflow.as_deref().unwrap_or_default())
    }

    /// The given trigger, or the workflow's only trigger.
    pub(super) async fn trigger(&self, rest: &mut Rest, given: Option<String>) -> Result<String, CliError> {
        if let Some(name) = given {
            return Ok(name);
        }
        let workflow = rest.call(self.call(Method::GET, &[])).await?.json()?;
        let triggers = workflow["properties"]["triggers"].as_object().into_iter().flatten();
        match &triggers.map(|(name, _)| name.as_str()).collect::<Vec<_>>()[..] {
            [name] => Ok((*name).to_owned()),
            [] => Err(CliError::Failed(format!("{self} has no trigger"))),
            names => Err(CliError::Usage(format!("choose a trigger with --trigger: {}", names.join(", ")))),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.app)?;
        self.workflow.iter().try_for_each(|name| write!(f, "/{name}"))
    }
}

/// Like [`point_in_time`]. The hub's own clock says what `now` is.
pub(super) fn position(text: &str) -> Result<String, String> {
    if text == "now" { Ok(text.to_owned()) } else { point_in_time(text) }
}

/// Converts `2h` (ago), `earliest` or a timestamp to the form that the hub reads.
pub(super) fn point_in_time(text: &str) -> Result<String, String> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let ago = parse_duration(text).ok().map(|ago| now.saturating_sub(ago).as_millis() as u64);
    let ms = if text == "earliest" { Some(0) } else { ago.or_else(|| parse_time(text).ok()) };
    ms.map(format_time)
        .ok_or_else(|| "write an age such as 2h, a time such as 2026-01-31T12:00:00Z, or earliest".to_owned())
}
