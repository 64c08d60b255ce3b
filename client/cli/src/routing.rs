//! `fleetline route …`, `fleetline endpoint …` and `fleetline dead-letter …`.
//!
//! Routes and endpoints are parts of the hub setting `routing`. A command that changes them reads the setting, validates the
//! result, and writes it only if nobody has changed the setting meanwhile. Counts and health come from `/routing/…`.
//!
//! Each command returns its result as text, and prints hints to standard error.

mod dead_letters;
mod endpoints;
mod import;
mod routes;
#[cfg(test)]
mod tests;

use std::path::Path;

use clap::{Args, Subcommand};
use fleetline_settings::definitions::routing::{ROUTING, option_default};
use http::Method;
use serde_json::{Value, json};

use crate::hub::HubArgs;
use crate::hub_settings::{self, Stored};
use crate::output::Format;
use crate::rest::{Call, Rest};
use crate::table::{cell, items};
use crate::{CliError, ContextArgs};

/// Commands for message routing.
#[derive(Subcommand, Debug)]
pub enum RoutingCommand {
    /// Manages and tests the routes that send messages to endpoints.
    Route(OnHub<routes::RouteCommand>),
    /// Manages the destinations of routes, such as webhooks and databases, and shows their health.
    Endpoint(OnHub<endpoints::EndpointCommand>),
    /// Lists, resends and deletes the messages that an endpoint has refused.
    DeadLetter(OnHub<dead_letters::DeadLetterCommand>),
}

/// A subcommand, and how to reach the hub.
#[derive(Args, Debug)]
pub struct OnHub<C: Subcommand> {
    #[command(flatten)]
    hub: HubArgs,
    #[command(subcommand)]
    command: C,
}

impl RoutingCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// The cause of the failure, with a hint.
    pub async fn run(self, context: &ContextArgs, format: Format) -> Result<(), CliError> {
        let (RoutingCommand::Route(OnHub { hub, .. })
        | RoutingCommand::Endpoint(OnHub { hub, .. })
        | RoutingCommand::DeadLetter(OnHub { hub, .. })) = &self;
        let mut rest = Rest::new(hub.find(context)?);
        let output = self.execute(&mut rest).await?;
        say!("{}", format.document(output));
        Ok(())
    }

    async fn execute(self, rest: &mut Rest) -> Result<String, CliError> {
        match self {
            RoutingCommand::Route(args) => routes::execute(rest, args.command).await,
            RoutingCommand::Endpoint(args) => endpoints::execute(rest, args.command).await,
            RoutingCommand::DeadLetter(args) => dead_letters::execute(rest, args.command).await,
        }
    }
}

/// A change of the setting `routing`.
struct Edit {
    stored: Stored,
    routes: Vec<Value>,
    /// The new value, except for its routes.
    value: Value,
}

impl Edit {
    async fn begin(rest: &mut Rest) -> Result<Edit, CliError> {
        let stored = hub_settings::read(rest, &ROUTING.untyped()).await?;
        let value = if stored.value.is_object() { stored.value.clone() } else { json!({}) };
        Ok(Edit { routes: items(&value["routes"]).cloned().collect(), value, stored })
    }

    fn position(&self, route: &str) -> Option<usize> {
        self.routes.iter().position(|other| other["name"] == route)
    }

    /// Adds or replaces an endpoint. If its kind stays the same, omitted secrets keep their values.
    fn put_endpoint(&mut self, name: &str, endpoint: &Value) -> Result<(), CliError> {
        let mut part = json!({ "endpoints": { name: endpoint } });
        if self.stored.value["endpoints"][name]["kind"] == endpoint["kind"] {
            hub_settings::complete(&ROUTING.untyped(), &mut part, &self.stored.value)?;
        }
        self.value["endpoints"][name] = part["endpoints"][name].take();
        Ok(())
    }

    /// Adds an endpoint, or changes its given fields and headers. `null` removes them, and another `kind` removes the fields of the old kind.
    fn change_endpoint(&mut self, name: &str, definition: &Value) -> Result<(), CliError> {
        let Some(given) = definition.as_object() else { return self.put_endpoint(name, definition) };
        let stored = &self.stored.value["endpoints"][name];
        let mut fields = stored.as_object().cloned().unwrap_or_default();
        if given.get("kind").is_some_and(|kind| *kind != stored["kind"]) {
            fields.retain(|field, _| field == "rate");
        }
        let headers = fields.get("headers").and_then(Value::as_object).cloned();
        fields.extend(given.clone());
        if let Some(Value::Object(given)) = fields.get_mut("headers") {
            *given = headers
                .into_iter()
                .flatten()
                .filter(|(name, _)| !given.keys().any(|new| new.eq_ignore_ascii_case(name)))
                .chain(given.clone())
                .collect();
            given.retain(|_, value| !value.is_null());
        }
        self.put_endpoint(name, &Value::from(fields))?;

        let known = ROUTING.fields();
        let Some(fields) = self.value["endpoints"][name].as_object_mut() else { return Ok(()) };
        for (field, _) in given.iter().filter(|(_, value)| value.is_null()) {
            // The hub keeps an omitted option and an omitted `paused`. An unknown field stays, so that validation refuses it.
            if let Some(default) =
                option_default(field).or_else(|| (field == "paused").then_some(json!(false)))
            {
                fields.insert(field.clone(), default);
            } else if known.iter().any(|help| help.name.trim_end_matches("[]") == field.as_str()) {
                fields.remove(field);
            }
        }
        Ok(())
    }

    /// The new value, if it is valid.
    fn validated(&self) -> Result<Value, CliError> {
        let mut value = self.value.clone();
        value["routes"] = self.routes.clone().into();
        ROUTING.parse_texts(&mut value);
        let problems = ROUTING.new_problems(&value, &self.stored.value);
        if problems.is_empty() {
            return Ok(value);
        }
        let list: Vec<String> = problems.iter().map(ToString::to_string).collect();
        Err(CliError::Usage(format!(
            "nothing was changed, because the result would be invalid:\n  {}\n\
             hint: `fleetline hub settings show routing --form` shows the fields of routes and endpoints",
            list.join("\n  ")
        )))
    }

    async fn save(&self, rest: &mut Rest) -> Result<(), CliError> {
        hub_settings::write(rest, &ROUTING.untyped(), &self.stored, &self.validated()?).await
    }
}

/// The counts of all routes and endpoints.
async fn status(rest: &mut Rest) -> Result<Value, CliError> {
    counts(rest, &["routing", "status"]).await
}

/// Reads counts that the hub collects from all nodes, and warns if they are incomplete.
async fn counts(rest: &mut Rest, path: &[&str]) -> Result<Value, CliError> {
    let status = rest.call(Call::new(Method::GET, path)).await?.json()?;
    for node in items(&status["missingNodes"]) {
        progress!("warning: node {node} did not answer, so its counts are missing");
    }
    Ok(status)
}

/// The elements of a JSON array, separated by commas.
fn list(array: &Value) -> String {
    items(array).map(cell).collect::<Vec<_>>().join(", ")
}

fn read_file(path: &Path) -> Result<String, CliError> {
    fleetline_saved::read(path).map_err(|error| CliError::Failed(format!("{}: {error}", path.display())))
}
