//! A device that sends telemetry over HTTPS, for campaigns that keep their own accounts.

use fleetline_cli::Call;
use http::Method;
use serde_json::Value;

use super::{Answer, Asker, Doors, rights};

/// A device that [`Registry`](super::Registry) has created. After a failure, it goes to the next node.
pub struct Telemetry {
    id: String,
    asker: Asker,
}

impl Telemetry {
    /// `first` chooses the first node.
    ///
    /// # Errors
    /// When the context of the cluster can't be read.
    pub fn new(doors: &Doors, id: &str, first: usize) -> Result<Telemetry, String> {
        let login = rights::login(&Asker::new(doors, None, 0)?.hubs[0].name, id)?;
        Ok(Telemetry { id: id.to_owned(), asker: Asker::new(doors, Some(login), first)? })
    }

    /// Makes one attempt, and returns whether it was acknowledged. If it wasn't, the hub may still store the message.
    pub async fn send(&mut self, body: &Value) -> bool {
        let call = Call::new(Method::POST, &["devices", &self.id, "messages", "events"]).json(body);
        matches!(self.asker.ask(call).await, Answer::Done(_))
    }
}
