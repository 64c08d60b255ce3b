//! Manages devices, twins and named streams for the episodes and the group workload, which check the answers
//! themselves.

use std::error::Error;
use std::time::Duration;

use fleetline_cli::Call;
use http::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{Answer, Asker, Doors, identity};

const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// Sends a request until the hub answers it, and returns the response's JSON. A conflict after a lost answer counts as success.
pub(super) async fn insist(asker: &mut Asker, call: Call) -> Result<Value, Box<dyn Error + Send + Sync>> {
    let mut was_lost = false;
    loop {
        match asker.ask(call.clone()).await {
            Answer::Done(reply) => return Ok(reply.json().unwrap_or_default()),
            Answer::Refused(StatusCode::CONFLICT) if was_lost => return Ok(Value::Null),
            Answer::Refused(status)
                if status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS =>
            {
                return Err(format!("the hub answered {status} to {call:?}").into());
            }
            Answer::Refused(_) => {}
            Answer::Unknown => was_lost = true,
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// A service that asks one node after the other. Each call except [`Registry::insist`] is one attempt.
pub struct Registry(Asker);

impl Registry {
    /// # Errors
    /// When the context of the cluster can't be read.
    pub fn new(doors: &Doors) -> Result<Registry, String> {
        Asker::new(doors, None, 0).map(Registry)
    }

    /// Returns whether the device certainly exists now.
    pub async fn create(&mut self, id: &str) -> bool {
        let call = Call::new(Method::PUT, &["devices", id]).json(&identity(id, "enabled"));
        matches!(self.0.ask(call).await, Answer::Done(_) | Answer::Refused(StatusCode::CONFLICT))
    }

    /// Returns whether the device is certainly gone now.
    pub async fn delete(&mut self, id: &str) -> bool {
        let call = Call::new(Method::DELETE, &["devices", id]);
        matches!(self.0.ask(call).await, Answer::Done(_) | Answer::Refused(StatusCode::NOT_FOUND))
    }

    /// Sends a request until the hub answers it, and returns the response's JSON.
    ///
    /// # Errors
    /// When the hub refuses the request.
    pub async fn insist(&mut self, call: Call) -> Result<Value, Box<dyn Error + Send + Sync>> {
        insist(&mut self.0, call).await
    }

    /// `None` if the hub doesn't say.
    pub async fn exists(&mut self, id: &str) -> Option<bool> {
        match self.0.ask(Call::new(Method::GET, &["devices", id])).await {
            Answer::Done(_) => Some(true),
            Answer::Refused(StatusCode::NOT_FOUND) => Some(false),
            _ => None,
        }
    }

    /// Returns whether the named stream certainly exists now. `fields` are its partitions and its retention.
    pub async fn create_stream(&mut self, name: &str, fields: &Value) -> bool {
        let call = Call::new(Method::PUT, &["hub", "streams", name]).json(fields);
        matches!(self.0.ask(call).await, Answer::Done(_))
    }

    /// Returns whether the named stream is certainly gone now.
    pub async fn delete_stream(&mut self, name: &str) -> bool {
        let Ok(call) = Call::new(Method::DELETE, &["hub", "streams", name]).confirmed() else { return false };
        matches!(self.0.ask(call).await, Answer::Done(_) | Answer::Refused(StatusCode::NOT_FOUND))
    }

    /// Changes desired properties. Returns their new version if the change was acknowledged.
    pub async fn desire(&mut self, id: &str, desired: Value) -> Option<u64> {
        let call =
            Call::new(Method::PATCH, &["twins", id]).json(&json!({ "properties": { "desired": desired } }));
        let Answer::Done(reply) = self.0.ask(call).await else { return None };
        reply.json().ok()?["properties"]["desired"]["$version"].as_u64()
    }
}
