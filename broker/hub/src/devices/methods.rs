//! Direct methods, for the REST API and for services. The leader says which node the device is connected to, and that node
//! calls the device.
//!
//! A device is online for methods if it is connected and has subscribed to them. Otherwise a call waits as long as the caller
//! allows. Node's SDK sets its HTTP timeout to exactly the sum of both timeouts, so a timeout is reported slightly earlier. The
//! deadline counts from the start of the call, and includes the time that other nodes take.
//!
//! Invariant: a device is called at most once for each [`Invocation::invoke`].

use std::time::Duration;

use bytes::Bytes;
use fleetline_devices::{Ask, DeviceKey, Request, SessionRow};
use fleetline_iothub::errors::ErrorCode;
use fleetline_iothub::limits::{
    METHOD_PAYLOAD_BYTES_MAX, METHOD_RESPONSE_SECS_MAX, METHOD_RESPONSE_SECS_MIN,
};
use fleetline_iothub::model::{CloudToDeviceMethod, CloudToDeviceMethodResult, json_text};
use fleetline_iothub::names::check_method_name;
use fleetline_iothub::topics::METHODS_FILTER;
use fleetline_types::{Backoff, partition_of_key};
use tokio::time::{Instant, sleep, timeout_at};

use super::hub::{AskError, DeviceHub, GatewayAnswer, GatewayCall, MethodAnswer, MethodCall, answered};
use crate::stream::HubError;

/// How long before the caller's own deadline a timeout is reported.
const DEADLINE_MARGIN: Duration = Duration::from_millis(300);

/// The interval at which a call checks whether the device has connected.
const CONNECT_POLL_INTERVAL: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(1000));

/// Why a method has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MethodError {
    /// The request is invalid, or the call has failed. The text says whether the device may have been called.
    #[error("{1}")]
    Refused(ErrorCode, String),
    /// The cluster didn't answer, and the device was not called.
    #[error(transparent)]
    Ask(#[from] AskError),
}

fn refused<T>(code: ErrorCode, text: impl Into<String>) -> Result<T, MethodError> {
    Err(MethodError::Refused(code, text.into()))
}

/// A valid request to call a method.
#[derive(Clone, Debug)]
pub struct Invocation {
    name: String,
    payload: Bytes,
    connect: Duration,
    response: Duration,
    total: Duration,
    can_wait: bool,
}

impl Invocation {
    /// Checks a request.
    ///
    /// # Errors
    /// If its name, a timeout or the size of its payload is invalid.
    pub fn new(asked: &CloudToDeviceMethod) -> Result<Invocation, MethodError> {
        let response = asked.response_timeout_in_seconds;
        let connect = asked.connect_timeout_in_seconds;
        let range = METHOD_RESPONSE_SECS_MIN..=METHOD_RESPONSE_SECS_MAX;
        if !range.contains(&response) || connect > METHOD_RESPONSE_SECS_MAX {
            let text = format!(
                "responseTimeoutInSeconds must be from {METHOD_RESPONSE_SECS_MIN} to {METHOD_RESPONSE_SECS_MAX}, \
                 connectTimeoutInSeconds at most {METHOD_RESPONSE_SECS_MAX}"
            );
            return refused(ErrorCode::ArgumentInvalid, text);
        }
        if let Err(error) = check_method_name(&asked.method_name) {
            return refused(ErrorCode::ArgumentInvalid, error.to_string());
        }
        let payload = asked.payload_text().as_bytes();
        if payload.len() > METHOD_PAYLOAD_BYTES_MAX {
            let text = format!("payload is larger than {METHOD_PAYLOAD_BYTES_MAX} bytes");
            return refused(ErrorCode::MessageTooLarge, text);
        }
        let within = |secs: u32| Duration::from_secs(secs.into()).saturating_sub(DEADLINE_MARGIN);
        Ok(Invocation {
            name: asked.method_name.clone(),
            payload: Bytes::copy_from_slice(payload),
            connect: within(connect),
            response: within(response),
            total: within(connect + response),
            can_wait: false,
        })
    }

    /// For a caller that tries an offline device again. A stopping node then doesn't start a call that it might cut off.
    #[must_use]
    pub fn avoiding_stopping_nodes(self) -> Invocation {
        Invocation { can_wait: true, ..self }
    }

    /// The longest time that [`Invocation::invoke`] takes.
    pub fn timeout(&self) -> Duration {
        self.total
    }

    /// Calls the method of a device or module.
    ///
    /// # Errors
    /// [`ErrorCode::DeviceNotOnline`] if it wasn't online in time, and other errors with their explanations.
    pub async fn invoke(
        &self,
        hub: &dyn DeviceHub,
        key: &DeviceKey,
    ) -> Result<CloudToDeviceMethodResult, MethodError> {
        self.invoke_generation(hub, key, None).await
    }

    /// Like [`Invocation::invoke`]. If a generation is given, an identity with another generation is not called.
    ///
    /// # Errors
    /// As [`Invocation::invoke`]. An identity with another generation counts as not registered.
    pub async fn invoke_generation(
        &self,
        hub: &dyn DeviceHub,
        key: &DeviceKey,
        generation: Option<&str>,
    ) -> Result<CloudToDeviceMethodResult, MethodError> {
        let started = Instant::now();
        let connect_until = started + self.connect;
        let deadline = started + self.total;
        let mut backoff = CONNECT_POLL_INTERVAL;
        loop {
            let session = timeout_at(deadline, session_of(hub, key, generation))
                .await
                .map_err(|_| not_looked_up())??;
            if let Some(session) = session.filter(is_callable) {
                let method = MethodCall {
                    key: key.clone(),
                    place: session.place,
                    epoch: session.epoch,
                    name: self.name.clone(),
                    payload: self.payload.clone(),
                    timeout_ms: u64::try_from(self.response.as_millis()).unwrap_or(u64::MAX),
                };
                let answer = timeout_at(deadline, call_device(hub, method, self.can_wait)).await;
                let answer = answer.unwrap_or_else(|_| Ok(MethodAnswer::without(MethodAnswer::TIMED_OUT)))?;
                // The device has disconnected or moved to another node, and was not called.
                if answer.outcome != MethodAnswer::NOT_ONLINE {
                    return result(&answer);
                }
            }
            let left = connect_until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                let text = format!("device {} is not connected, or does not listen for methods", key.text());
                return refused(ErrorCode::DeviceNotOnline, text);
            }
            sleep(backoff.pause().min(left)).await;
        }
    }
}

/// Whether a session is connected and has subscribed to methods.
pub fn is_callable(session: &SessionRow) -> bool {
    session.connected
        && session.subscriptions.iter().any(|subscription| subscription.filter == METHODS_FILTER)
}

async fn session_of(
    hub: &dyn DeviceHub,
    key: &DeviceKey,
    generation: Option<&str>,
) -> Result<Option<SessionRow>, MethodError> {
    let ask = Ask { key: key.clone(), epoch: 0, after: 0, limit: 1 };
    let partition = partition_of_key(key.device.as_bytes(), hub.partitions());
    let answer = answered(hub.ask(partition, Request::Get(ask)).await.map_err(AskError::Hub)?)?;
    match answer
        .views
        .into_iter()
        .find(|view| generation.is_none_or(|wanted| view.device.generation == wanted))
    {
        Some(view) => Ok(view.session),
        None if key.is_module() => {
            refused(ErrorCode::ModuleNotFound, format!("module {} is not registered", key.text()))
        }
        None => refused(ErrorCode::DeviceNotFound, format!("device {} is not registered", key.text())),
    }
}

fn not_looked_up() -> AskError {
    HubError::Unavailable("the device's partition".to_owned()).into()
}

async fn call_device(
    hub: &dyn DeviceHub,
    method: MethodCall,
    can_wait: bool,
) -> Result<MethodAnswer, MethodError> {
    let node = method.place.node.into();
    let request = GatewayCall { method: Some(method), can_wait, ..GatewayCall::default() };
    match hub.call_gateway(node, request).await {
        Ok(GatewayAnswer { method: Some(answer), .. }) => Ok(answer),
        Ok(GatewayAnswer { method: None, .. }) => {
            refused(ErrorCode::ServerError, "the device's node did not report the outcome of the call")
        }
        // The device was not called, so it counts as offline. The call waits while there is time.
        Err(HubError::Unavailable(_) | HubError::NotLeader { .. } | HubError::NotFound(_)) => {
            Ok(MethodAnswer::without(MethodAnswer::NOT_ONLINE))
        }
        Err(error @ HubError::Unknown(_)) => refused(ErrorCode::GatewayTimeout, error.to_string()),
        Err(error) if error.is_definite() => Err(AskError::Hub(error).into()),
        Err(error) => refused(ErrorCode::ServerError, error.to_string()),
    }
}

fn result(answer: &MethodAnswer) -> Result<CloudToDeviceMethodResult, MethodError> {
    match answer.outcome {
        MethodAnswer::DONE => done(answer),
        MethodAnswer::TIMED_OUT => refused(
            ErrorCode::GatewayTimeout,
            "the device did not answer in time, the method may have been called",
        ),
        MethodAnswer::BROKEN => refused(
            ErrorCode::GenericBadGateway,
            "the device's connection broke, the method may have been called",
        ),
        MethodAnswer::BUSY => refused(
            ErrorCode::DeviceMaximumInflightMethodExceeded,
            "too many methods of the device are open, this one was not called",
        ),
        other => refused(ErrorCode::ServerError, format!("a call has ended with {other}")),
    }
}

fn done(answer: &MethodAnswer) -> Result<CloudToDeviceMethodResult, MethodError> {
    let bad = || {
        let text = "the device's answer is not JSON, or too large";
        MethodError::Refused(ErrorCode::GenericBadGateway, text.to_owned())
    };
    let text = json_text(&answer.payload);
    if text.len() > METHOD_PAYLOAD_BYTES_MAX {
        return Err(bad());
    }
    let payload = if text.is_empty() { None } else { Some(serde_json::from_slice(text).map_err(|_| bad())?) };
    Ok(CloudToDeviceMethodResult { status: answer.status, payload })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nul_bytes_behind_an_answer_are_ignored() {
        for (sent, payload) in [("{\"a\":1}\0", "{\"a\":1}"), ("\0\0", "null")] {
            let answer = MethodAnswer { outcome: MethodAnswer::DONE, status: 200, payload: sent.into() };
            let body = serde_json::to_string(&done(&answer).unwrap()).unwrap();
            assert_eq!(body, format!("{{\"status\":200,\"payload\":{payload}}}"));
        }
    }
}
