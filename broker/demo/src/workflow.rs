//! The demo's workflow: each alarm starts a run that follows it up. It uses only the hub's connector, so it needs no
//! outside server.
//!
//! A later run of the demo leaves the workflow as the user has edited it.

use fleetline_cli::{Call, CliError, Rest};
use http::Method;
use serde_json::json;

use crate::{failed, retry};

const APP: &str = "flights";
const NAME: &str = "follow-up";
const APP_DIRECTORY: &str = "examples/flights/workflows";

/// Deploys the workflow, unless its app exists. Returns a summary.
///
/// # Errors
/// If the definition can't be read, or the hub rejects it.
pub(crate) async fn ensure(rest: &mut Rest) -> Result<String, CliError> {
    let app = |method| Call::new(method, &["workflows", APP]);
    if retry::find(rest, app(Method::GET)).await?.is_some() {
        return Ok("the workflows of the last run continue; see Workflows in the console".to_owned());
    }
    let path = format!("{NAME}/workflow.json");
    let file = format!("{APP_DIRECTORY}/{path}");
    let text =
        std::fs::read_to_string(&file).map_err(|error| failed(format!("cannot read {file}: {error}")))?;
    retry::call(rest, app(Method::PUT).json(&json!({ "files": [{ "path": path, "text": text }] }))).await?;
    Ok(format!("each alarm starts {APP}/{NAME}; see Workflows in the console"))
}
