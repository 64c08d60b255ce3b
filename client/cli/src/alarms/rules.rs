//! `fleetline alarm rules`: shows whether the saved rules get values that they can compare.

use fleetline_client::rest::RuleStatus;

use crate::CliError;
use crate::health_output::{check_answered, line};
use crate::rest::Rest;
use crate::table::table;

pub(super) async fn list(rest: &Rest, is_json: bool, out: &mut impl FnMut(String)) -> Result<(), CliError> {
    let report = rest.client().alarm_rules().await?;
    let rules = report.rules();
    if is_json {
        out(format!("{:#}", report.json()));
    } else if rules.is_empty() {
        progress!("no rules found\nhint: rules are saved with `fleetline hub settings set alarm-rules`");
    } else {
        out(table(["RULE", "EVALUATED", "SKIPPED", "ACTIVE", "WARNINGS"], rules.iter().map(row)));
    }
    check_answered(&report.missing_partitions(), &[])
}

fn row(rule: &RuleStatus) -> [String; 5] {
    [
        line(rule.name()),
        rule.evaluated().to_string(),
        rule.skipped().to_string(),
        rule.active().to_string(),
        line(&rule.warnings().join("; ")),
    ]
}
