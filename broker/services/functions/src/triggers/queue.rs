//! Runs a function for each message of a storage queue. Blob triggers use this too, with a queue of their own.
//!
//! Every node that can run the function polls the queue, which needs no worker. A received message stays hidden while
//! its node renews the lease, so the messages of a dead node reappear.
//!
//! Invariants:
//! 1. A message is deleted only after the function's outputs are delivered, or after it was copied to the poison queue.
//! 2. Only a failure of the function makes a message poison. During an outage the node keeps the message and waits.

use std::sync::Arc;
use std::time::Duration;

use fleetline_iothub::time::format_time;
use fleetline_types::Backoff;
use fleetline_worker::{LogLevel, Value};
use serde_json::json;
use tokio::task::JoinSet;

use crate::app::{App, CallError, Crashes};
use crate::bindings::caller::Caller;
use crate::bindings::dotnet;
use crate::bindings::external_inputs::content_value;
use crate::config::external_binding::ExternalBinding;
use crate::config::spec::{FunctionSpec, QueueTrigger, Trigger};
use crate::external::ExternalError;
use crate::external::connection::Connection;
use crate::external::queues::{Queue, QueueMessage};
use crate::triggers::direct::{Call, call};
use crate::triggers::stream::Stop;
use crate::triggers::{blob, caller};

/// How long a message stays hidden without a renewal.
const LEASE: Duration = Duration::from_secs(60);
/// The wait after the first poll that finds nothing.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Receives the messages of one function on one node.
struct Listener {
    app: Arc<App>,
    spec: Arc<FunctionSpec>,
    /// The trigger's binding.
    source: Arc<ExternalBinding>,
    connection: Connection,
    queue: String,
    poison_queue: String,
    batch_size: usize,
    /// More messages are received when at most this many are in progress.
    threshold: usize,
}

/// The outcome of processing a message.
enum Processed {
    Done,
    Failed(String),
    /// It has failed, and must not be tried again.
    Refused(String),
    /// This node can't process it now.
    Returned,
}

/// Processes the messages of a queue trigger or a blob trigger until it has to stop.
pub(crate) async fn run(app: Arc<App>, spec: Arc<FunctionSpec>, stop: Stop) {
    let listener = match spec.active() {
        Some(Trigger::Queue(trigger)) => Listener::of_queue(&app, &spec, trigger),
        Some(Trigger::Blob(trigger)) => Listener {
            source: trigger.source.clone(),
            connection: trigger.queues.clone(),
            queue: blob::work_queue(caller(&app, &spec)),
            poison_queue: blob::POISON_QUEUE.to_owned(),
            batch_size: blob::BLOBS_AT_ONCE / 2,
            threshold: blob::BLOBS_AT_ONCE / 2,
            spec: spec.clone(),
            app,
        },
        _ => return,
    };
    Arc::new(listener).poll(stop).await;
}

/// The call for a message that is in no queue.
pub(crate) fn test_call(
    app: &Arc<App>,
    spec: &Arc<FunctionSpec>,
    trigger: &QueueTrigger,
    body: &[u8],
) -> Result<Call, String> {
    let now = format_time(app.core.now_ms());
    Listener::of_queue(app, spec, trigger).message_call(&QueueMessage {
        message_id: app.core.guid(),
        pop_receipt: app.core.guid(),
        message_text: app.host.queues.encoding.encode(body)?,
        dequeue_count: 1,
        insertion_time: now.clone(),
        expiration_time: now.clone(),
        time_next_visible: now,
    })
}

impl Listener {
    fn of_queue(app: &Arc<App>, spec: &Arc<FunctionSpec>, trigger: &QueueTrigger) -> Listener {
        Listener {
            app: app.clone(),
            spec: spec.clone(),
            source: trigger.source.clone(),
            connection: trigger.source.connection.clone(),
            queue: trigger.queue.clone(),
            poison_queue: trigger.poison_queue.clone(),
            batch_size: app.host.queues.batch_size,
            threshold: app.host.queues.new_batch_threshold,
        }
    }

    fn caller(&self) -> Caller<'_> {
        caller(&self.app, &self.spec)
    }

    fn queue(&self) -> Queue<'_> {
        Queue { external: &self.app.core.external, connection: &self.connection, name: &self.queue }
    }

    fn say(&self, level: LogLevel, text: String) {
        self.app.core.say(&self.app.name, &self.spec.name, level, text);
    }

    async fn poll(self: Arc<Self>, mut stop: Stop) {
        let mut idle = Backoff::new(POLL_INTERVAL_MIN, self.app.host.queues.polling_interval_max);
        let mut running = JoinSet::new();
        while !stop.is_set() {
            if running.len() > self.threshold {
                running.join_next().await;
                continue;
            }
            let messages = self.receive().await;
            if messages.is_empty() {
                tokio::select! {
                    _ = stop.sleep(idle.pause()) => {}
                    // A failed message may be visible again.
                    Some(_) = running.join_next() => while running.try_join_next().is_some() {},
                }
                continue;
            }
            idle.reset();
            for message in messages {
                running.spawn(self.clone().handle(message, stop.clone()));
            }
        }
        while running.join_next().await.is_some() {}
    }

    async fn receive(&self) -> Vec<QueueMessage> {
        if self.app.is_unable(&self.spec.name) {
            return Vec::new();
        }
        let begun = std::time::Instant::now();
        let received = self.queue().receive(self.batch_size, LEASE).await;
        // No message is at fault here, so every error is an outage.
        let received = received.map_err(|error| ExternalError::Unavailable(error.to_string()));
        let polling = format!("{} (polling)", self.spec.parameter);
        let pause = self.app.host.queues.polling_interval_max;
        self.caller().observed(&polling, begun, pause, received).unwrap_or_default()
    }

    async fn handle(self: Arc<Self>, message: QueueMessage, stop: Stop) {
        let (working, finished) = Stop::new();
        let work = async {
            let processed = self.process(&message, stop.clone()).await;
            drop(working);
            processed
        };
        // A renewal is never cancelled, because its response has the only valid receipt.
        let (processed, receipt) = tokio::join!(work, self.renew(&message, finished));
        if let Err(error) = self.settle(&message, &receipt, processed, &stop).await {
            self.say(
                LogLevel::Warning,
                format!("message {} may be delivered again: {error}", message.message_id),
            );
        }
    }

    /// Keeps a message hidden until `finished`, and returns its latest receipt.
    async fn renew(&self, message: &QueueMessage, mut finished: Stop) -> String {
        let mut receipt = message.pop_receipt.clone();
        while finished.sleep(LEASE / 4).await {
            match self.queue().hide(&message.message_id, &receipt, LEASE).await {
                Ok(renewed) => receipt = renewed,
                Err(ExternalError::Rejected(reason)) => {
                    self.say(
                        LogLevel::Warning,
                        format!("the lease of message {} is lost: {reason}", message.message_id),
                    );
                    break;
                }
                Err(error) => {
                    tracing::debug!(queue = self.queue, %error, "a message's lease can't be renewed")
                }
            }
        }
        receipt
    }

    async fn process(&self, message: &QueueMessage, mut stop: Stop) -> Processed {
        let mut retry = self.app.core.retry();
        let mut crashes = Crashes::default();
        loop {
            let prepared = match self.spec.active() {
                Some(Trigger::Blob(trigger)) => blob::blob_call(self.caller(), trigger, message).await,
                _ => self.message_call(message).map(Some).map_err(ExternalError::Rejected),
            };
            match prepared {
                Ok(Some(mut prepared)) => {
                    prepared.terms.apart = crashes.is_isolated();
                    prepared.terms.stop = Some(stop.signal());
                    let outcome = call(&self.app, &self.spec, prepared).await;
                    crashes.note(&outcome);
                    match outcome {
                        Ok(_) => return Processed::Done,
                        Err(CallError::NotRun(_) | CallError::Crashed { was_alone: false, .. }) => {}
                        Err(CallError::Refused(reason) | CallError::OutputRejected(reason)) => {
                            return Processed::Refused(reason);
                        }
                        Err(error) => return Processed::Failed(error.to_string()),
                    }
                }
                Ok(None) => return Processed::Done,
                Err(ExternalError::Rejected(reason)) => {
                    let core = &self.app.core;
                    core.stats(&self.app.name, &self.spec.name).failed(core.now_ms(), &reason);
                    return Processed::Failed(reason);
                }
                Err(ExternalError::Unavailable(_)) => {}
            }
            if self.app.is_unable(&self.spec.name) || !stop.sleep(retry.next_delay()).await {
                return Processed::Returned;
            }
        }
    }

    async fn settle(
        &self,
        message: &QueueMessage,
        receipt: &str,
        processed: Processed,
        stop: &Stop,
    ) -> Result<(), ExternalError> {
        let options = &self.app.host.queues;
        let id = &message.message_id;
        let binding = &self.spec.parameter;
        let must_stop = || stop.is_set();
        match processed {
            Processed::Done => {}
            Processed::Returned => return self.queue().hide(id, receipt, Duration::ZERO).await.map(drop),
            Processed::Failed(_) if message.dequeue_count < options.dequeue_count_max => {
                return self.queue().hide(id, receipt, options.retry_delay).await.map(drop);
            }
            Processed::Failed(reason) | Processed::Refused(reason) => {
                let poison = Queue { name: &self.poison_queue, ..self.queue() };
                self.caller()
                    .until_answered(binding, &must_stop, || poison.send_permanent(&message.message_text))
                    .await?;
                self.app.core.stats(&self.app.name, &self.spec.name).poisoned(1);
                self.say(
                    LogLevel::Error,
                    format!("message {id} was moved to the queue {}: {reason}", poison.name),
                );
            }
        }
        self.caller().until_answered(binding, &must_stop, || self.queue().delete(id, receipt)).await
    }

    fn message_call(&self, message: &QueueMessage) -> Result<Call, String> {
        let body = self.app.host.queues.encoding.decode(&message.message_text)?;
        let text = String::from_utf8_lossy(&body);
        let fields = json!({
            "QueueTrigger": text,
            "Id": message.message_id,
            "PopReceipt": message.pop_receipt,
            "DequeueCount": message.dequeue_count,
            "InsertionTime": message.insertion_time,
            "ExpirationTime": message.expiration_time,
            "NextVisibleTime": message.time_next_visible,
        });
        let mut call = Call::with_metadata(self.app.core.guid(), fields);
        call.body = serde_json::from_slice(&body).unwrap_or_default();
        call.value = if self.caller().defers(&self.source.binding) {
            self.model(message, &text, &mut call.metadata)
        } else {
            content_value(&self.source.binding, body.into())
        };
        Ok(call)
    }

    /// The value for a `QueueMessage` parameter in C#.
    fn model(&self, message: &QueueMessage, text: &str, metadata: &mut Vec<(String, Value)>) -> Value {
        let content = json!({
            "MessageId": message.message_id,
            "PopReceipt": message.pop_receipt,
            "MessageText": text,
            "DequeueCount": message.dequeue_count,
            "InsertedOn": message.insertion_time,
            "ExpiresOn": message.expiration_time,
            "NextVisibleOn": message.time_next_visible,
        });
        dotnet::model(&self.spec.parameter, "AzureStorageQueues", &content, metadata)
    }
}
