//! `fleetline alarm ack` without an ID: acknowledges all alarms that match a filter.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use fleetline_client::rest::BulkAcknowledgement;

use super::{SEVERITIES, device_or_topic, repeatable};
use crate::CliError;
use crate::health_output::check_answered;
use crate::rest::Rest;

#[derive(Args, Debug)]
#[group(id = "filter", conflicts_with = "id")]
pub(super) struct FilterArgs {
    /// Acknowledge the alarms of this rule, and the manual alarms of this name.
    #[arg(long, value_parser = NonEmptyStringValueParser::new(), value_name = "NAME")]
    rule: Option<String>,
    /// Acknowledge the alarms of this device, or of mqtt/TOPIC.
    #[arg(long, value_parser = device_or_topic, value_name = "ID")]
    device: Option<String>,
    /// Acknowledge the alarms with this severity.
    #[arg(long, value_parser = SEVERITIES)]
    severity: Option<String>,
    /// Acknowledge the alarms in this state.
    #[arg(long, value_parser = ["open", "active", "cleared"])]
    state: Option<String>,
    /// Acknowledge all alarms. Other filters still apply.
    #[arg(long)]
    all: bool,
}

pub(super) async fn acknowledge(
    rest: &Rest,
    filter: &FilterArgs,
    note: Option<&str>,
    is_json: bool,
    out: &mut impl FnMut(String),
) -> Result<(), CliError> {
    let mut request = BulkAcknowledgement::all();
    for (name, value) in [
        ("rule", filter.rule.as_deref()),
        ("deviceId", filter.device.as_deref()),
        ("severity", filter.severity.as_deref()),
        ("state", filter.state.as_deref()),
        ("note", note),
    ] {
        if let Some(value) = value {
            request = request.with(name, value);
        }
    }
    let result = rest.client().acknowledge_alarms(&request).await.map_err(repeatable)?;
    out(if is_json { format!("{:#}", result.json()) } else { format!("acknowledged: {}", result.count()) });
    check_answered(&result.missing_partitions(), &[])
}
