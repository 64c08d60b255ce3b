//! Executes one attempt of a step's call: HTTP, the hub's actions, functions, mail, chat and forwarding.
//!
//! The engine calls [`Connectors`] through [`Caller`]. `attempt` decides what a call means, and this file executes it.
//!
//! Invariants:
//! 1. Preparing a call has no effect. Every attempt of a step has the same tracking ID.
//! 2. A change of the run's own partition is returned to the engine, which commits it with the turn.
//! 3. Every outbound connection passes the node's address rule.
//! 4. The secrets of a connection are read for each attempt, and are never part of a step's inputs.
//!
//! Not here: retries and the polling loop (the interpreter), and the limits on concurrent calls (the engine).

pub(crate) mod approval;
mod attempt;
mod chat;
pub(crate) mod content;
mod function;
mod html;
mod http_action;
mod hub;
mod hub_changes;
mod mail;
mod mail_error;
mod mailer;
mod oauth;
mod outcome;
mod request;
mod smtp;
pub(crate) mod stream;

use std::sync::Arc;
use std::time::Duration;

use fleetline_bindings::delivery::{OutputError, OutputSender};
use fleetline_bindings::workflow_outputs::OutputOrigin;
use fleetline_devices::DeviceReply;
use fleetline_expression::Value;
use fleetline_functions::Functions;
use fleetline_hub::cluster::Cluster;
use fleetline_runtime::health::Finding;
use fleetline_types::partition_of_key;
use fleetline_workflow::connectors::{Connection, IDENTITY_CONNECTION};
use fleetline_workflow::{Call, MAIL_PROGRESS, Purpose};
use http::{HeaderMap, HeaderValue};

use crate::apps::{Grant, KeyType};
use crate::connections::parse_url;
use crate::engine::{CallContext, Caller, Prepared};
use attempt::Attempt;
use http_action::{HttpCall, Web};
use hub::HubCall;
use hub_changes::Effect;
use mail::Letter;
use mailer::{Account, Mailer, Mailing, Node};
use outcome::{Failure, Outcome, done, for_interpreter};

/// How long one attempt to deliver records or messages waits for a partition without a leader.
const LEADER_WAIT: Duration = Duration::from_secs(30);

/// The connectors of one node.
pub(crate) struct Connectors {
    cluster: Arc<dyn Cluster>,
    functions: Arc<Functions>,
    outputs: Arc<OutputSender>,
    web: Web,
    mailer: Mailer,
}

impl Caller for Connectors {
    fn prepare(self: Arc<Self>, context: &CallContext, call: &Call) -> Prepared {
        self.try_prepare(context, call)
            .unwrap_or_else(|failure| Prepared::Done(for_interpreter(Err(failure))))
    }

    fn changed(&self, _call: &Call, replies: &[DeviceReply]) -> fleetline_workflow::Outcome {
        let refusal = replies.iter().find_map(|reply| reply.error.clone());
        for_interpreter(refusal.map_or_else(|| Ok(done()), |reply| Err(reply.into())))
    }
}

impl Connectors {
    /// Opens no connection and starts no task.
    pub(crate) fn new(cluster: Arc<dyn Cluster>, functions: Arc<Functions>) -> Connectors {
        Connectors {
            web: Web::new(cluster.address_rule()),
            mailer: Mailer::new(),
            outputs: functions.output_sender(),
            cluster,
            functions,
        }
    }

    /// The health issues of mail that waits.
    pub(crate) fn health_issues(&self) -> Vec<Finding> {
        self.mailer.health_issues()
    }

    fn try_prepare(self: Arc<Self>, context: &CallContext, call: &Call) -> Result<Prepared, Failure> {
        let memory = context.memory.clone();
        let sign = || approval_signer(context, call);
        Ok(match Attempt::of(call, &|name| context.app.connection(name), &sign)? {
            Attempt::Nothing => Prepared::Done(for_interpreter(Ok(done()))),
            Attempt::Http { inputs, is_host_computed } => {
                self.http(context, call, inputs, is_host_computed)?
            }
            Attempt::Function { app, name, inputs } => {
                let request = function::request(&name, &inputs, step_headers(context, call))?;
                let destination = format!("function/{}/{name}", app.as_deref().unwrap_or_default());
                remote(destination, async move {
                    function::call(&self.functions, app, &name, request, &memory).await
                })
            }
            Attempt::Mail(mail) => self.mail(context, call, *mail),
            Attempt::Hub(HubCall::Effect(effect)) => self.effect(context, call, &effect)?,
            Attempt::Hub(HubCall::GetTwin(parameters)) => {
                remote("hub/twins", async move { hub::get_twin(&*self.cluster.devices(), &parameters).await })
            }
            Attempt::Hub(HubCall::QueryTwins(parameters)) => remote("hub/queries", async move {
                hub::query_twins(&*self.cluster.devices(), &parameters, &memory).await
            }),
            Attempt::Hub(HubCall::RaiseAlarm(mut alarm)) => {
                alarm.by = format!("workflow {}", context.workflow);
                remote("hub/alarms", async move { hub::raise_alarm(&*self.cluster, alarm).await })
            }
            // A method can take minutes, so one workflow's slow devices must not delay the methods of other workflows.
            Attempt::Hub(HubCall::InvokeMethod(parameters)) => {
                remote(format!("hub/methods/{}", context.workflow), async move {
                    hub::invoke_method(&*self.cluster.devices(), &parameters).await
                })
            }
        })
    }

    fn http(
        self: Arc<Self>,
        context: &CallContext,
        call: &Call,
        inputs: Value,
        is_host_computed: bool,
    ) -> Result<Prepared, Failure> {
        let http_call = HttpCall {
            url: parse_url(&inputs["uri"].to_text())?,
            inputs,
            step_headers: step_headers(context, call),
            is_host_computed,
            location: if let Purpose::Poll { location } = &call.purpose {
                Some(location.clone())
            } else {
                None
            },
        };
        let (app, memory) = (context.app.clone(), context.memory.clone());
        Ok(remote(http_call.url.origin().ascii_serialization(), async move {
            let identity = match app.connection(IDENTITY_CONNECTION) {
                Some(Connection::OAuth(client)) => Some(client),
                _ => None,
            };
            self.web.call(http_call, identity, &memory).await
        }))
    }

    fn mail(
        self: Arc<Self>,
        context: &CallContext,
        call: &Call,
        (account, letter): (Account, Letter),
    ) -> Prepared {
        let host = format!("smtp/{}", account.server.host);
        let mailing = Mailing {
            workflow: context.workflow.clone(),
            account,
            letter,
            progress: call.inputs[MAIL_PROGRESS].clone(),
            is_retried: !call.at_most_once,
        };
        let work = Box::pin(async move {
            let own_name = self.cluster.devices().settings().host_name.clone();
            let rule = self.cluster.address_rule();
            self.mailer.send(Node { rule: &rule, web: &self.web, own_name: &own_name }, mailing).await
        });
        Prepared::Remote { host, work }
    }

    fn effect(
        self: Arc<Self>,
        context: &CallContext,
        call: &Call,
        effect: &Effect,
    ) -> Result<Prepared, Failure> {
        let place = |own| {
            let origin = OutputOrigin {
                workflow: &context.workflow,
                id: &call.tracking_id,
                own,
                now_ms: context.now_ms,
            };
            effect.place(&*self.cluster, origin)
        };
        let own = context.run.partition();
        let devices = self.cluster.devices();
        let partition =
            effect.device().map_or(own, |device| partition_of_key(device.as_bytes(), devices.partitions()));
        let placed = place(Some(partition))?;
        let outputs = match <[_; 1]>::try_from(placed.changes) {
            Ok(change) if placed.remote.is_empty() && partition == own => {
                return Ok(Prepared::Changes(change.into()));
            }
            // Sent from here, so that a refusal has the same code in every partition.
            Ok([change]) if placed.remote.is_empty() => {
                return Ok(remote(format!("hub/{}", partition.0), async move {
                    devices.change(partition, change).await?;
                    Ok(done())
                }));
            }
            Err(changes) if changes.is_empty() => placed.remote,
            // A batch of records may span partitions, and may not fit into the turn's log entry.
            _ => place(None)?.remote,
        };
        Ok(remote(format!("hub/outputs/{}", context.workflow), async move {
            match self.outputs.send(outputs, LEADER_WAIT).await {
                Ok(()) => Ok(done()),
                Err(OutputError::Refused(reason)) => Err(Failure::invalid(reason)),
                Err(OutputError::Unavailable(reason)) => {
                    Err(Failure::transient("ServiceUnavailable", reason))
                }
            }
        }))
    }
}

/// The engine limits the concurrent calls to each `destination`.
fn remote(destination: impl Into<String>, work: impl Future<Output = Outcome> + Send + 'static) -> Prepared {
    Prepared::Remote {
        host: destination.into(),
        work: Box::pin(futures::FutureExt::map(work, for_interpreter)),
    }
}

fn approval_signer(context: &CallContext, call: &Call) -> approval::Sign {
    let (app, run, step) = (context.app.clone(), context.run.to_string(), call.step.to_string());
    let workflow = context.workflow.rsplit('/').next().unwrap_or_default().to_owned();
    Box::new(move |option: &str, approver: &str| {
        app.urls.sign(
            &workflow,
            Grant::Approval { run: &run, step: &step, option, approver },
            KeyType::Primary,
            None,
        )
    })
}

/// The headers by which a receiver can tell which step is calling, and discard repetitions.
fn step_headers(context: &CallContext, call: &Call) -> HeaderMap {
    let mut headers = HeaderMap::new();
    if call.suppress_headers {
        return headers;
    }
    for (name, value) in [
        ("x-ms-workflow-name", context.workflow.rsplit('/').next().unwrap_or_default()),
        ("x-ms-workflow-id", &context.workflow),
        ("x-ms-workflow-run-id", &context.run.to_string()),
        ("x-ms-workflow-operation-name", &call.action),
        ("x-ms-action-tracking-id", &call.tracking_id),
        ("x-ms-client-tracking-id", &call.client_tracking_id),
    ] {
        // Names and tracking IDs can be any text, but many servers accept only ASCII.
        let printable = value.replace(|character| !matches!(character, ' '..='~'), "?");
        if let Ok(value) = HeaderValue::try_from(printable) {
            headers.insert(name, value);
        }
    }
    headers
}

#[cfg(test)]
mod tests;
