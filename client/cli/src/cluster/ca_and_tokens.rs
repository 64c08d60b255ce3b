//! The cluster's security commands: join tokens, evicting a compromised node, and CA rotation.

use std::time::Duration;

use clap::ValueEnum;
use fleetline_client::model::{ClusterChange, RenewalStep, Report};
use fleetline_client::{Admin, NodeId};
use serde_json::Value;

use super::decommission;
use crate::output::Format;
use crate::{CliError, ContextArgs};

/// How long an eviction with an unknown outcome is retried.
const EVICT_TIMEOUT: Duration = Duration::from_secs(60);

/// A step of the cluster CA's rotation.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthorityStep {
    /// Create the new CA, and trust it alongside the old CA.
    Begin,
    /// Switch all nodes to certificates from the new CA.
    Use,
    /// Stop trusting the old CA.
    Finish,
}

async fn rows(admin: &Admin, report: Report) -> Result<Value, CliError> {
    let text = admin.report(report).await?;
    serde_json::from_str(&text).map_err(|error| CliError::Failed(format!("answer: {error}")))
}

pub(super) async fn tokens(admin: &Admin, revoke: Option<String>, format: Format) -> Result<(), CliError> {
    if let Some(id) = revoke {
        admin.change(ClusterChange::RevokeToken(id.clone())).await?;
        if !format.print_json(&serde_json::json!({ "revoked": id })) {
            say!("join token {id} is revoked");
        }
        return Ok(());
    }
    let tokens = rows(admin, Report::JoinTokens).await?;
    if format.print_json(&tokens) {
        return Ok(());
    }
    say!("{:<16}  {:<20}  nodes that may join", "id", "until");
    for row in tokens.as_array().into_iter().flatten() {
        let left = row["left"].as_u64().map_or("any".to_owned(), |left| left.to_string());
        let text = |name: &str| row[name].as_str().unwrap_or_default().to_owned();
        say!("{:<16}  {:<20}  {left}", text("id"), text("until"));
    }
    Ok(())
}

/// Refuses to evict the node whose certificate the caller uses, because the caller would lose access with it.
pub(super) async fn check_own(context: &ContextArgs, admin: &Admin, node: u64) -> Result<(), CliError> {
    let own = fleetline_saved::read(context.context.join("client.pem")).unwrap_or_default();
    let own = crate::client_certificates::serial_of(&own).unwrap_or_default();
    let certificates = rows(admin, Report::Certificates).await?;
    let is_own =
        |row: &Value| row["serial"] == own.as_str() && row["node"] == node && row["revoked"] == false;
    if certificates.as_array().into_iter().flatten().any(is_own) {
        Err(CliError::Usage(format!(
            "the certificate that you use belongs to node {node}, and is revoked with it. Create your \
             own certificate first: `fleetline client create NAME --admin`, then `fleetline \
             --context NAME cluster evict {node}`"
        )))
    } else {
        Ok(())
    }
}

pub(super) async fn evict(admin: &Admin, node: u64) -> Result<(), CliError> {
    decommission::ask(admin, ClusterChange::Expel(NodeId(node)), NodeId(node), EVICT_TIMEOUT).await?;
    say!("node {node} is evicted: it is no longer in any group, and its certificates are refused");
    progress!(
        "its disk holds the keys of devices and policies, and the key of the cluster CA unless you \
         use your own CA. Rotate the CA with `fleetline cluster ca begin`, and the keys as \
         docs/operate/security.md describes"
    );
    Ok(())
}

pub(super) async fn authority(
    admin: &Admin,
    step: Option<AuthorityStep>,
    format: Format,
) -> Result<(), CliError> {
    if let Some(step) = step {
        let step = match step {
            AuthorityStep::Begin => RenewalStep::Begin,
            AuthorityStep::Use => RenewalStep::Use,
            AuthorityStep::Finish => RenewalStep::Finish,
        };
        admin.change(ClusterChange::RenewAuthority(step)).await?;
    }
    let rotation = rows(admin, Report::Authority).await?;
    if !format.print_json(&rotation) {
        say!("{}", progress(&rotation));
    }
    Ok(())
}

/// Describes the progress of a CA rotation and its next step.
fn progress(rotation: &Value) -> String {
    let text = |name: &str| rotation[name].as_str().unwrap_or_default();
    let mut lines = vec![
        text("state").to_owned(),
        format!("the signing CA: SHA-256 {}, valid until {}", text("fingerprint"), text("until")),
    ];
    if rotation["ours"] == false {
        lines.push("the cluster uses an external CA, so rotate it with your own PKI".to_owned());
        return lines.join("\n");
    }
    let waits: Vec<String> =
        rotation["waitsFor"].as_array().into_iter().flatten().map(Value::to_string).collect();
    let before = match text("next") {
        "use" => {
            "Give clients and devices the files authority.pem and hub-authority.pem from a node's \
             client directory, which contain both CAs. Then"
        }
        "finish" => {
            "Give clients new certificates (`fleetline client create`). If nodes start with seeds, replace their \
             cluster_key file with the output of `fleetline cluster key`. Then"
        }
        _ => "To rotate the CA",
    };
    if waits.is_empty() {
        lines.push(format!("{before}: fleetline cluster ca {}", text("next")))
    } else {
        lines.push(format!("waiting for nodes {} to apply the last step", waits.join(", ")))
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The next step is suggested only when all nodes have applied the last step.
    #[test]
    fn what_comes_next() {
        let progress_text = |next: &str, waits: &[u64]| {
            progress(&json!({ "state": "s", "next": next, "waitsFor": waits, "ours": true }))
        };
        assert!(progress_text("begin", &[]).ends_with("cluster ca begin"));
        assert!(progress_text("use", &[2, 3]).ends_with("waiting for nodes 2, 3 to apply the last step"));
        assert!(
            progress_text("use", &[]).ends_with("cluster ca use")
                && progress_text("finish", &[]).ends_with("cluster ca finish")
        );
        assert!(progress(&json!({ "ours": false })).ends_with("with your own PKI"));
    }
}
