//! Decides what a call means, given the connections of its app. It does no I/O.

use fleetline_expression::Value;
use fleetline_workflow::connectors::{Connection, Operation, Served, Smtp, Usage};
use fleetline_workflow::{Call, Purpose, Target};

use super::content::first_of;
use super::hub::HubCall;
use super::mail::{Body, Letter};
use super::mailer::Account;
use super::outcome::Failure;
use super::{approval, chat, stream};

/// The work of one attempt of a call.
pub(super) enum Attempt {
    /// It succeeds without an effect.
    Nothing,
    /// `inputs` are those of an `Http` action.
    Http {
        inputs: Value,
        is_host_computed: bool,
    },
    /// `inputs` are those of a `Function` action.
    Function {
        app: Option<String>,
        name: String,
        inputs: Value,
    },
    Mail(Box<(Account, Letter)>),
    Hub(HubCall),
}

impl Attempt {
    /// `sign` returns the signer for the links of an approval.
    pub(super) fn of<'a>(
        call: &Call,
        connections: &dyn Fn(&str) -> Option<&'a Connection>,
        sign: &dyn Fn() -> approval::Sign,
    ) -> Result<Attempt, Failure> {
        let inputs = &call.inputs;
        match &call.target {
            Target::Http => {
                Ok(Attempt::Http { inputs: inputs.clone(), is_host_computed: call.has_computed_host })
            }
            Target::Hub(action) => HubCall::new(*action, &inputs["parameters"]).map(Attempt::Hub),
            Target::Function { app, function } => {
                Ok(to_function(call, app.as_deref(), function, inputs.clone()))
            }
            Target::FunctionConnection(name) => {
                to_target(call, name, bound(name, connections)?, inputs.clone())
            }
            Target::Managed(name) => {
                let (method, path) = (inputs["method"].to_text(), inputs["path"].to_text());
                of_connector(
                    call,
                    name,
                    connections,
                    Operation::Managed { method: &method, path: &path },
                    sign,
                )
            }
            Target::BuiltIn { connection, operation } => {
                of_connector(call, connection, connections, Operation::BuiltIn(operation), sign)
            }
            Target::Workflow(_) => Err(Failure::invalid("only the engine can start a child workflow")),
        }
    }
}

fn invalid_connection(name: &str, problem: &str) -> Failure {
    Failure::permanent("InvalidConnection", format!("the connection {name} {problem}"))
}

fn bound<'a>(
    name: &str,
    connections: &dyn Fn(&str) -> Option<&'a Connection>,
) -> Result<&'a Connection, Failure> {
    connections(name).ok_or_else(|| invalid_connection(name, "is not bound"))
}

fn account<'a>(
    server: &Smtp,
    connections: &dyn Fn(&str) -> Option<&'a Connection>,
) -> Result<Account, Failure> {
    let client = match (server.oauth.as_str(), connections(&server.oauth)) {
        ("", _) => None,
        (_, Some(Connection::OAuth(client))) => Some(client.clone()),
        (name, _) => return Err(invalid_connection(name, "must be of kind oauth")),
    };
    Ok(Account { server: server.clone(), client })
}

fn of_connector<'a>(
    call: &Call,
    name: &str,
    connections: &dyn Fn(&str) -> Option<&'a Connection>,
    operation: Operation<'_>,
    sign: &dyn Fn() -> approval::Sign,
) -> Result<Attempt, Failure> {
    let (inputs, connection) = (&call.inputs, bound(name, connections)?);
    let usage = match call.purpose {
        Purpose::Request | Purpose::Poll { .. } => Usage::Action,
        Purpose::Subscribe { .. } | Purpose::Unsubscribe => Usage::WebhookAction,
    };
    match (connection.kind().serves(operation, usage), connection, &call.purpose) {
        (Some(Served::Forward), ..) => {
            to_target(call, name, connection, Value::object([("body", envelope(call, name))]))
        }
        (Some(Served::Settle), ..) | (Some(_), _, Purpose::Poll { .. }) => Ok(Attempt::Nothing),
        (Some(Served::Mail), Connection::Smtp(server), _) => {
            let fields = first_of(inputs, &["body", "parameters"]);
            let body = Body::of_action(fields, &inputs["path"].to_text());
            let letter = Letter::new(fields, body, &server.from, &call.tracking_id)?;
            Ok(Attempt::Mail(Box::new((account(server, connections)?, letter))))
        }
        (Some(Served::Approval), Connection::Smtp(server), Purpose::Subscribe { .. }) => {
            let fields = &inputs["body"]["Message"];
            let letter = approval::letter(fields, &server.from, &call.tracking_id, sign())?;
            Ok(Attempt::Mail(Box::new((account(server, connections)?, letter))))
        }
        (Some(Served::Chat), Connection::Chat(webhooks), _) => {
            Ok(Attempt::Http { inputs: chat::http_inputs(webhooks, inputs)?, is_host_computed: false })
        }
        (Some(Served::Send), Connection::Stream(target), _) => {
            Ok(Attempt::Hub(HubCall::Effect(stream::send(target, inputs)?)))
        }
        _ => {
            let problem = format!(
                "is of kind {}, which can't do \"{operation}\"; bind it to a function",
                connection.kind()
            );
            Err(invalid_connection(name, &problem))
        }
    }
}

/// A forwarded operation. Its path is data in the body, so a run can't choose which URL is called.
fn envelope(call: &Call, connection: &str) -> Value {
    let mut envelope = Value::object([("connection", Value::from(connection))]);
    if let Target::BuiltIn { operation, .. } = &call.target {
        envelope.insert("operationId", operation);
    }
    for name in ["method", "path", "queries", "headers", "body", "parameters"] {
        if let Some(value) = call.inputs.get(name) {
            envelope.insert(name, value);
        }
    }
    if let Purpose::Subscribe { callback_url } = &call.purpose {
        envelope.insert("callbackUrl", callback_url);
    }
    envelope
}

/// Sends the inputs of a `Function` action to a connection of kind `function` or `url`.
fn to_target(
    call: &Call,
    name: &str,
    connection: &Connection,
    mut inputs: Value,
) -> Result<Attempt, Failure> {
    match connection {
        Connection::Function(target) => Ok(to_function(call, Some(&target.app), &target.function, inputs)),
        Connection::Url(target) => {
            let mut headers = inputs.remove("headers").unwrap_or_default();
            for (header, value) in &target.headers {
                // The last header of a name wins.
                headers.remove(header);
                headers.insert(header, value);
            }
            let method = inputs.remove("method").filter(|method| !method.is_null());
            inputs.remove("authentication");
            inputs.insert("method", method.unwrap_or_else(|| "POST".into()));
            inputs.insert("headers", headers);
            inputs.insert("uri", &target.url);
            Ok(Attempt::Http { inputs, is_host_computed: false })
        }
        _ => Err(invalid_connection(name, "must be of kind function or url")),
    }
}

fn to_function(call: &Call, app: Option<&str>, name: &str, inputs: Value) -> Attempt {
    match &call.purpose {
        Purpose::Poll { location } => {
            Attempt::Http { inputs: Value::object([("uri", Value::from(location))]), is_host_computed: true }
        }
        _ => Attempt::Function { app: app.map(str::to_owned), name: name.to_owned(), inputs },
    }
}
