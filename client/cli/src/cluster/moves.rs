//! `fleetline cluster moves`: the replicas that are being created, and their estimated remaining time.

use fleetline_client::Admin;
use fleetline_client::model::Report;
use serde_json::Value;

use crate::CliError;
use crate::time::show_duration;

pub(super) async fn run(admin: &Admin, as_json: bool) -> Result<(), CliError> {
    let (mut moves, silent) = super::rows_of_all(admin, Report::Moves, "moves").await?;
    silent.iter().for_each(|line| progress!("{line}"));
    moves.sort_by_key(|one| (one["partition"].as_u64(), one["to"].as_u64()));
    if as_json {
        say!("{:#}", Value::Array(moves));
    } else if moves.is_empty() {
        say!("no replica is being moved or rebuilt");
        super::status_summary::waiting_for_space(admin).await.inspect(|reason| progress!("{reason}"));
    } else {
        moves.iter().for_each(|one| say!("{}", show(one)));
    }
    Ok(())
}

fn mebibytes(bytes: u64) -> u64 {
    bytes >> 20
}

/// Formats one move. The phase is left out while it is unknown.
fn show(one: &Value) -> String {
    let line = progress(one);
    let (Some(phase), Some(seconds)) = (one["phase"].as_str(), one["phaseSeconds"].as_u64()) else {
        return line;
    };
    format!("{line}; {} for {seconds}s", phase.replace('-', " "))
}

fn progress(one: &Value) -> String {
    let number = |name: &str| one[name].as_u64().unwrap_or_default();
    let head = format!("partition {:<5} to node {:<4}", number("partition"), number("to"));
    let Some(bytes) = one["bytes"].as_u64() else {
        return format!(
            "{head} {} entries behind, from node {}'s log",
            number("entriesBehind"),
            number("from")
        );
    };
    let rate = number("bytesPerSecond");
    let all = number("bytesOfStream").max(bytes);
    let left = if rate == 0 || one["phase"] == "installing" {
        String::new()
    } else {
        format!(", about {} left", show_duration(((all - bytes) / rate + 1) * 1000))
    };
    format!(
        "{head} {} of {} MiB, {:.1} MiB/s from node {}{left}",
        mebibytes(bytes),
        mebibytes(all),
        rate as f64 / f64::from(1 << 20),
        number("from")
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// With a pace there is a time; a replica that only follows the log tells how far it is behind. The reason for
    /// waiting comes last.
    #[test]
    fn lines() {
        let mut one = json!({
            "partition": 3, "from": 1, "to": 4, "entriesBehind": 900, "bytes": 50 << 20, "bytesOfStream": 200 << 20,
            "bytesPerSecond": 10 << 20,
        });
        assert_eq!(
            show(&one),
            "partition 3     to node 4    50 of 200 MiB, 10.0 MiB/s from node 1, about 16s left"
        );
        (one["phase"], one["phaseSeconds"]) = ("installing".into(), 65.into());
        assert_eq!(
            show(&one),
            "partition 3     to node 4    50 of 200 MiB, 10.0 MiB/s from node 1; installing for 65s"
        );
        one["bytes"] = Value::Null;
        one["phase"] = "catching-up".into();
        assert_eq!(
            show(&one),
            "partition 3     to node 4    900 entries behind, from node 1's log; catching up for 65s"
        );
    }
}
