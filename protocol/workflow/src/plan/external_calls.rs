//! Actions that call something outside their run: what they reach, and how much of that the definition fixes.

use fleetline_expression::{Source, Template, Value};

use crate::call::Target;
use crate::connectors::{HubAction, is_hub_provider};

/// How many ways to cut a URL's expression are tried.
const CUTS_MAX: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Channel {
    Http,
    Function,
    Workflow,
    Managed,
    Provider,
}

#[derive(Debug)]
pub(crate) struct Outside {
    pub channel: Channel,
    pub is_webhook: bool,
    /// Whether a 202 response with a `Location` is polled.
    pub polls: bool,
    /// Further pages are read until there are this many elements.
    pub page_items_min: usize,
    pub suppress_headers: bool,
    /// For each of `requests`, the start of its URL that no data of a run can change.
    pub fixed_urls: Vec<FixedUrl>,
}

impl Outside {
    /// The parts of the inputs that each describe a request. The first is sent when the step begins.
    pub fn requests<'a>(&self, inputs: &'a Value) -> (&'a Value, Option<&'a Value>) {
        if self.channel == Channel::Http && self.is_webhook {
            (&inputs["subscribe"], inputs.get("unsubscribe").filter(|request| !request["uri"].is_null()))
        } else {
            (inputs, None)
        }
    }

    pub fn each_request<'a>(&self, inputs: &'a Value) -> impl Iterator<Item = &'a Value> + use<'a> {
        let (first, second) = self.requests(inputs);
        std::iter::once(first).chain(second)
    }

    pub fn retry_policy<'a>(&self, inputs: &'a Value) -> &'a Value {
        self.requests(inputs).0.get("retryPolicy").unwrap_or(&inputs["retryPolicy"])
    }
}

impl Channel {
    /// The key of the inputs that `target` reads.
    pub fn target_key(self) -> Option<&'static str> {
        match self {
            Channel::Http => None,
            Channel::Function => Some("function"),
            Channel::Workflow | Channel::Managed => Some("host"),
            Channel::Provider => Some("serviceProviderConfiguration"),
        }
    }

    /// The target that evaluated inputs name.
    pub fn target(self, inputs: &Value) -> Result<Target, String> {
        let part = self.target_key().map_or(inputs, |key| &inputs[key]);
        Ok(match self {
            Channel::Http => Target::Http,
            Channel::Function => match last_segment(&part["connectionName"]) {
                Some(connection) => Target::FunctionConnection(connection),
                None => Target::Function {
                    app: part["id"].as_str().and_then(function_app),
                    function: last_segment(&part["id"])
                        .ok_or("inputs.function needs an id or a connectionName")?,
                },
            },
            Channel::Workflow => Target::Workflow(
                last_segment(&part["workflow"]["id"]).ok_or("inputs.host.workflow.id is missing")?,
            ),
            Channel::Managed => {
                let connection = &part["connection"];
                let names = [&connection["referenceName"], &connection["name"], connection];
                Target::Managed(
                    names.into_iter().find_map(last_segment).ok_or("inputs.host.connection is missing")?,
                )
            }
            Channel::Provider => {
                let operation = part["operationId"].to_text().into_owned();
                if is_hub_provider(&part["serviceProviderId"].to_text()) {
                    return HubAction::parse(&operation).map(Target::Hub).ok_or_else(|| {
                        let known = HubAction::ALL.map(HubAction::name).join(", ");
                        format!("iotHub has no action {operation}; its actions are {known}")
                    });
                }
                let connection =
                    [&part["connectionName"], &part["serviceProviderId"]].into_iter().find_map(last_segment);
                let connection =
                    connection.ok_or("inputs.serviceProviderConfiguration.serviceProviderId is missing")?;
                Target::BuiltIn { connection, operation }
            }
        })
    }
}

/// A name, or the end of a resource ID.
fn last_segment(id: &Value) -> Option<String> {
    id.as_str()?.rsplit('/').find(|segment| !segment.is_empty()).map(str::to_owned)
}

/// The app in `…/sites/APP/functions/NAME` or `APP/NAME`.
fn function_app(id: &str) -> Option<String> {
    match id.split('/').filter(|segment| !segment.is_empty()).collect::<Vec<_>>()[..] {
        [app, _] | [.., app, _, _] => Some(app.to_owned()),
        _ => None,
    }
}

/// Rewrites `@parameters('$connections')[NAME]['connectionId']` in the inputs of a managed connector to a
/// `referenceName`. Connections are bound by that name, so Azure's resource IDs and credentials are not needed.
pub(crate) fn with_reference_name(inputs: &Value) -> Value {
    let mut inputs = inputs.clone();
    let connection = &inputs["host"]["connection"];
    let connection = match connection["name"].as_str().and_then(connection_key) {
        Some(name) => Value::object([("referenceName", Value::from(name))]),
        None if connection.is_null() => return inputs,
        None => connection.clone(),
    };
    inputs.remove("host");
    inputs.remove("authentication");
    inputs.insert("host", Value::object([("connection", connection)]));
    inputs
}

fn connection_key(expression: &str) -> Option<String> {
    let references = Template::parse_str(expression).ok()?.references();
    let table = references.into_iter().find(|reference| reference.name.as_deref() == Some("$connections"))?;
    table.properties.into_iter().next().or_else(|| {
        let (_, accesses) = expression.split_once('[')?;
        let (key, _) = accesses.rsplit_once(['[', '.'])?;
        Some(format!("@{}", key.trim_end_matches('?').strip_suffix(']')?))
    })
}

/// Whether a template reads only parameters and settings.
fn is_configured(template: &Template) -> bool {
    template
        .references()
        .iter()
        .all(|reference| matches!(reference.source, Source::Parameter | Source::AppSetting))
}

/// The start of a URL that consists of literals, parameters and settings.
#[derive(Debug, Default)]
pub(crate) struct FixedUrl {
    pub start: Template,
    is_whole: bool,
}

impl FixedUrl {
    /// Cuts the expression before an interpolation or an argument of `concat`. The result is only a candidate: a step
    /// trusts it if the evaluated URL really starts with it.
    pub fn of(request: &Value) -> FixedUrl {
        // The request for an OAuth token goes to a host, too.
        let authentication = &request["authentication"];
        let authority =
            if authentication.as_object().is_some() { &authentication["authority"] } else { authentication };
        let has_fixed_authority = Template::parse(authority).is_ok_and(|authority| is_configured(&authority));
        let Some(text) = request["uri"].as_str().filter(|_| has_fixed_authority) else {
            return FixedUrl::default();
        };
        let parse = |text: &str| Template::parse_str(text).ok().filter(is_configured);
        if let Some(start) = parse(text) {
            return FixedUrl { start, is_whole: true };
        }
        let cuts: Vec<_> = text.match_indices(['@', ',']).take(CUTS_MAX).collect();
        let start = cuts.into_iter().rev().find_map(|(at, _)| {
            ["", ",'')", ",'')}"].into_iter().find_map(|end| parse(&format!("{}{end}", &text[..at])))
        });
        FixedUrl { start: start.unwrap_or_default(), is_whole: false }
    }

    /// The evaluated start, if it contains the complete host.
    pub fn with_host<'a>(&self, start: &'a Value) -> Option<&'a str> {
        let start = start.as_str()?;
        let after_scheme = start.split_once("://").map_or("", |(_, rest)| rest);
        let ends_host = after_scheme.trim_start_matches(['/', '\\']).contains(['/', '?', '#']);
        (self.is_whole || ends_host).then_some(start)
    }
}
