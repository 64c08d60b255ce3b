//! Finds what a workflow calls, and checks that its connections are bound to kinds that serve its operations.

use std::collections::BTreeMap;

use fleetline_expression::Value;

use super::{Bindings, Subject};
use crate::call::Target;
use crate::catalog::is_computed;
use crate::connectors::{
    ConnectionKind, Field, IDENTITY_CONNECTION, Operation, Served, Usage, is_hub_provider,
};
use crate::plan::diagnostics::{Notes, Place, suggestion};
use crate::plan::external_calls::{Channel, with_reference_name};

/// One use of a connection by a trigger or an action.
pub(super) struct Use {
    pub place: Place,
    pub connection: String,
    pub usage: Usage,
    need: Need,
    /// The hub's implementation of an operation. `resolve` sets it.
    pub served: Option<Served>,
}

enum Need {
    Managed { method: String, path: String },
    BuiltIn(String),
    Identity,
}

impl Use {
    fn operation(&self) -> Option<Operation<'_>> {
        match &self.need {
            Need::Managed { method, path } => Some(Operation::Managed { method, path }),
            Need::BuiltIn(operation) => Some(Operation::BuiltIn(operation)),
            Need::Identity => None,
        }
    }
}

pub(super) fn find_uses(subject: &Subject<'_>, notes: &mut Notes) -> Vec<Use> {
    let mut finder = Finder { subject, notes, uses: Vec::new() };
    for (name, trigger) in subject.plan.definition()["triggers"].entries() {
        let place = Place::default().field("triggers").step(name).field("inputs");
        let type_name = trigger["type"].to_text().to_ascii_lowercase();
        if type_name.starts_with("apiconnection") {
            finder.target(&place, Channel::Managed, &trigger["inputs"], Usage::Trigger);
        } else if type_name == "serviceprovider" && !is_hub_step(trigger) {
            finder.target(&place, Channel::Provider, &trigger["inputs"], Usage::Trigger);
        }
    }
    for action in &subject.plan.actions {
        let Some(outside) = action.outside() else { continue };
        let (place, inputs) = (action.place.field("inputs"), &action.source["inputs"]);
        let usage = if outside.is_webhook { Usage::WebhookAction } else { Usage::Action };
        finder.target(&place, outside.channel, inputs, usage);
        if outside.channel == Channel::Http {
            for request in outside.each_request(inputs) {
                finder.authentication(&place.field("authentication"), &request["authentication"]);
            }
        }
    }
    finder.uses
}

/// Whether a trigger or action belongs to the hub's own connector.
pub(super) fn is_hub_step(step: &Value) -> bool {
    is_hub_provider(&step["inputs"]["serviceProviderConfiguration"]["serviceProviderId"].to_text())
}

/// Checks the names in `inputs.parameters` of a hub trigger.
pub(super) fn check_parameters(place: &Place, fields: &[Field], parameters: &Value, notes: &mut Notes) {
    if !is_computed(parameters) {
        let given: Vec<&str> = parameters.entries().map(|(name, _)| name.as_str()).collect();
        for message in Field::check_names(fields, &given) {
            notes.problem(place, format!("inputs.parameters: {message}"));
        }
    }
}

struct Finder<'a> {
    subject: &'a Subject<'a>,
    notes: &'a mut Notes,
    uses: Vec<Use>,
}

impl Finder<'_> {
    fn add(&mut self, place: &Place, connection: String, usage: Usage, need: Need) {
        self.uses.push(Use { place: place.clone(), connection, usage, need, served: None });
    }

    fn target(&mut self, place: &Place, channel: Channel, inputs: &Value, usage: Usage) {
        let subject = self.subject;
        let Some(key) = channel.target_key() else { return };
        let inputs = if channel == Channel::Managed { with_reference_name(inputs) } else { inputs.clone() };
        let text = |key: &str| inputs[key].to_text().into_owned();
        let managed = Need::Managed { method: text("method"), path: text("path") };
        let Some(part) = subject.known(&inputs[key]).filter(|_| !is_computed(&inputs)) else {
            if usage == Usage::Trigger {
                self.notes.problem(place, "the connection of a trigger must be known at deployment");
            } else if channel == Channel::Managed {
                self.notes
                    .warning(place, "the connection is chosen at run time; bind every name that it can have");
            }
            return;
        };
        match self.notes.accept(place, channel.target(&Value::object([(key, part)]))) {
            Some(Target::Managed(connection)) => self.add(place, connection, usage, managed),
            Some(Target::BuiltIn { connection, operation }) => {
                self.add(place, connection, usage, Need::BuiltIn(operation))
            }
            // Only the kinds that forward any operation serve this.
            Some(Target::FunctionConnection(connection)) => {
                self.add(place, connection, usage, Need::BuiltIn("call a function".into()));
            }
            Some(Target::Hub(action)) => {
                for message in action.written_problems(&inputs["parameters"]) {
                    self.notes.problem(&place.field("parameters"), format!("inputs.parameters: {message}"));
                }
            }
            Some(Target::Function { app: Some(app), function })
                if subject.bindings.has_function.is_some_and(|exists| !exists(&app, &function)) =>
            {
                self.notes
                    .ignore(place, format!("function {app}/{function} is not deployed; deploy it first"));
            }
            Some(Target::Workflow(name)) => {
                let names = subject.project.workflows.iter().map(|workflow| workflow.name.as_str());
                if !names.clone().any(|known| known.eq_ignore_ascii_case(&name)) {
                    let message = format!("the app has no workflow {name}{}", suggestion(&name, names));
                    // A trial may have only a part of the app.
                    if subject.bindings.allow_unbound {
                        self.notes.warning(place, message);
                    } else {
                        self.notes.ignore(place, message);
                    }
                }
            }
            _ => {}
        }
    }

    fn authentication(&mut self, place: &Place, written: &Value) {
        let authentication = self.subject.known(written).unwrap_or_else(|| written.clone());
        let kind =
            self.subject.known(&authentication["type"]).unwrap_or_default().to_text().to_ascii_lowercase();
        match kind.as_str() {
            _ if kind == "clientcertificate" || !authentication["pfx"].is_null() => {
                self.notes.problem(
                    place,
                    "client certificates are not supported; send this request from a function",
                );
            }
            "managedserviceidentity" => {
                self.add(place, IDENTITY_CONNECTION.into(), Usage::Action, Need::Identity)
            }
            "" | "none" | "basic" | "raw" | "activedirectoryoauth" => {}
            _ => {
                let types = "Basic, Raw, ActiveDirectoryOAuth or ManagedServiceIdentity";
                self.notes.problem(place, format!("authentication.type must be {types}"));
            }
        }
    }
}

fn bound_kind<'a>(bindings: &'a Bindings<'_>, name: &str) -> Option<&'a ConnectionKind> {
    bindings.connections.iter().find_map(|(bound, kind)| bound.eq_ignore_ascii_case(name).then_some(kind))
}

/// The connections that are used and not bound, each with the kind to suggest.
pub(super) fn unbound<'a>(
    bindings: &Bindings<'_>,
    uses: impl Iterator<Item = &'a Use>,
) -> BTreeMap<String, ConnectionKind> {
    let mut operations = BTreeMap::<&String, Vec<_>>::new();
    for used in uses.filter(|used| bound_kind(bindings, &used.connection).is_none()) {
        operations
            .entry(&used.connection)
            .or_default()
            .extend(used.operation().map(|operation| (operation, used.usage)));
    }
    let suggestions = operations.into_iter().map(|(name, operations)| {
        (
            name.clone(),
            if operations.is_empty() { ConnectionKind::OAuth } else { ConnectionKind::suggest(&operations) },
        )
    });
    suggestions.collect()
}

pub(super) fn resolve(
    bindings: &Bindings<'_>,
    unbound: &BTreeMap<String, ConnectionKind>,
    uses: &mut [Use],
    notes: &mut Notes,
) {
    for used in uses {
        let name = &used.connection;
        let Some(&kind) = bound_kind(bindings, name).or(unbound.get(name)) else { continue };
        let is_missing = unbound.contains_key(name) && !bindings.allow_unbound;
        let command =
            |kind: &str| format!("fleetline workflows connect {} {name} {kind} --help", bindings.app);
        let served = used.operation().and_then(|operation| kind.serves(operation, used.usage));
        used.served = served;
        let message = match used.operation() {
            None if is_missing || kind != ConnectionKind::OAuth => {
                format!("uses a managed identity; bind {name} to oauth: {}", command("oauth"))
            }
            Some(_) if is_missing => format!("connection {name} is not bound: {}", command(kind.name())),
            Some(operation) if served.is_none() => {
                format!("{} can't do \"{operation}\"; bind {name} to a function or a URL", kind.name())
            }
            _ => continue,
        };
        notes.problem(&used.place, message);
    }
}
