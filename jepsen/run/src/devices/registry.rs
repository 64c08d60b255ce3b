//! Creates and looks up devices and changes twins for the episodes, which judge the answers themselves.

use fleetline_cli::Call;
use http::{Method, StatusCode};
use serde_json::json;

use super::{Answer, Asker, Doors, identity};

/// A service that asks one node after the other. Each call is one attempt.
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

    /// `None` if the hub doesn't say.
    pub async fn exists(&mut self, id: &str) -> Option<bool> {
        match self.0.ask(Call::new(Method::GET, &["devices", id])).await {
            Answer::Done(_) => Some(true),
            Answer::Refused(StatusCode::NOT_FOUND) => Some(false),
            _ => None,
        }
    }

    /// Changes desired properties. Returns their new version if the change was acknowledged.
    pub async fn desire(&mut self, id: &str, desired: serde_json::Value) -> Option<u64> {
        let call =
            Call::new(Method::PATCH, &["twins", id]).json(&json!({ "properties": { "desired": desired } }));
        let Answer::Done(reply) = self.0.ask(call).await else { return None };
        reply.json().ok()?["properties"]["desired"]["$version"].as_u64()
    }
}
