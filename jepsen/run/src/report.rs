//! The page of a campaign: one file, nothing fetched, readable by somebody who wasn't there. Beside it
//! `summary.json` has the same for programs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::io;
use std::path::Path;

use fleetline_verify::chart::{self, LATENCY_LEGEND, STYLE, escape};
use serde_json::json;

use crate::campaign::Shown;
use crate::chart::{colour, timeline};
use crate::pause::Pause;
use crate::verdict::Result as Outcome;

/// The information on a page besides the results.
pub struct About {
    /// The command line that repeats the schedule.
    pub command: String,
    /// Nodes, partitions, load, durability, in a sentence.
    pub conditions: String,
}

/// Writes `report.html` and `summary.json` into `folder`.
///
/// # Errors
/// When a file can't be written.
pub fn write(folder: &Path, about: &About, outcome: &Outcome, shown: &Shown) -> io::Result<()> {
    std::fs::write(folder.join("report.html"), page(about, outcome, shown))?;
    let (acknowledged, unknown, failed) = shown.totals;
    let all = json!({
        "result": outcome, "command": about.command, "conditions": about.conditions, "reasons": shown.reasons,
        "findings": shown.findings, "replicas_read": shown.replicas_read, "checker": shown.checked.1,
        "records": { "acknowledged": acknowledged, "unknown": unknown, "failed": failed },
        "timeline": shown.summary, "episodes": shown.played,
    });
    std::fs::write(folder.join("summary.json"), serde_json::to_string_pretty(&all)?)
}

fn page(about: &About, outcome: &Outcome, shown: &Shown) -> String {
    let verdict = format!("{:?}", outcome.verdict).to_lowercase();
    let mut page = format!(
        "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content=\"width=device-width\">\
         <title>Fleetline campaign: {verdict}</title><style>{STYLE}</style>\
         <h1>Verdict: <span class={verdict}>{verdict}</span></h1><p>{}</p><p class=soft><code>{}</code></p>",
        escape(&about.conditions),
        escape(&about.command)
    );
    page.push_str(&reasons(shown));
    page.push_str(&tiles(outcome, shown));
    let _ = write!(page, "<div class=scroll>{}</div>{}", timeline(&shown.summary), legend(shown));
    page.push_str(&faults(shown));
    page.push_str(&lists(outcome, shown));
    page
}

fn reasons(shown: &Shown) -> String {
    let all = [&shown.reasons.invalid, &shown.reasons.unknown, &shown.reasons.vacuous];
    let lines: Vec<&str> = all.into_iter().flatten().map(String::as_str).collect();
    if lines.is_empty() {
        String::new()
    } else {
        format!("<h2>Why</h2><pre>{}</pre>", escape(&lines.join("\n")))
    }
}

fn tiles(outcome: &Outcome, shown: &Shown) -> String {
    let summary = &shown.summary;
    // Without a killed leader there is no gap, which isn't the same as none to notice.
    let gap = if summary.gaps.is_empty() {
        "–".to_owned()
    } else {
        format!("{:.0} / {:.0} ms", outcome.gap_ms_p50, outcome.gap_ms_p99)
    };
    let tiles = [
        (grouped(outcome.acked), "records acknowledged"),
        (grouped(outcome.lost), "of them lost"),
        (grouped(outcome.phantom), "phantoms"),
        (grouped(outcome.duplicated_inside), "stored twice"),
        (grouped(shown.totals.1), "with unknown outcome"),
        (outcome.faults.values().chain(outcome.episodes.values()).sum::<u64>().to_string(), "faults"),
        (outcome.leader_changes.to_string(), "changes of a leader"),
        (gap, "publish gap p50 / p99"),
        (format!("{} ms", grouped(outcome.longest_pause_ms)), "longest pause"),
        (
            format!("{:.0} / {:.0} ms", summary.latency_p50_ms, summary.latency_p99_ms),
            "to acknowledgement p50 / p99",
        ),
        (grouped(outcome.quic.acked), "messages acknowledged over QUIC"),
        (grouped(outcome.quic.address_changes), "address changes over QUIC"),
        (shown.replicas_read.to_string(), "nodes read back in full"),
    ];
    chart::tiles(&tiles)
}

fn legend(shown: &Shown) -> String {
    let leaders: BTreeSet<u64> = shown.summary.reigns.values().flatten().map(|reign| reign.leader).collect();
    let key = |node: &u64| format!("<i class=key style=\"background:{}\"></i>node {node}", colour(*node));
    format!("<p class=soft>Leaders:{}. {LATENCY_LEGEND}</p>", leaders.iter().map(key).collect::<String>())
}

fn faults(shown: &Shown) -> String {
    let mut rows = String::new();
    for fault in &shown.summary.faults {
        let recovered = fault.recovered_ms.map_or("never".to_owned(), |ms| format!("{ms} ms"));
        let _ = write!(
            rows,
            "<tr><td class=n>{:.1} s<td class=n>{:.1} s<td>{}<td>{}<td class=n>{recovered}",
            fault.from_s,
            fault.to_s - fault.from_s,
            fault.nemesis,
            escape(&fault.detail)
        );
    }
    format!(
        "<h2>Faults</h2><details><summary>{} in order</summary><table><tr><th class=n>At<th class=n>Lasted<th>What\
         <th>Whom and how<th class=n>Healing to all partitions acknowledging{rows}</table></details>",
        shown.summary.faults.len()
    )
}

fn lists(outcome: &Outcome, shown: &Shown) -> String {
    let mut text = String::new();
    if let Some(Pause { partition, ms, during }) = shown.longest_pause() {
        let _ = write!(
            text,
            "<h2>Longest pause</h2><p>Partition {partition} acknowledged no record for {ms} ms ({}).</p>",
            escape(during)
        );
    }
    text.push_str("<h2>By nemesis</h2>");
    text.push_str(&table(&outcome.faults));
    let mut by_partition: BTreeMap<u32, Vec<f64>> = BTreeMap::new();
    for gap in &shown.summary.gaps {
        by_partition.entry(gap.partition).or_default().push(gap.ms);
    }
    if by_partition.is_empty() {
        text.push_str("<p>No leader was killed, so there are no publish gaps to tell of.</p>");
    } else {
        text.push_str("<h2>Publish gaps after the leader was killed</h2>");
    }
    text.push_str("<table>");
    for (partition, gaps) in &by_partition {
        let list: Vec<String> = gaps.iter().map(|ms| format!("{ms:.0}")).collect();
        let _ = write!(text, "<tr><td>partition {partition}<td>{} ms", list.join(", "));
    }
    text.push_str("</table><h2>Episodes that took effect</h2>");
    text.push_str(&table(&outcome.episodes));
    text.push_str("<h2>Faults of the episodes that took effect</h2>");
    text.push_str(&table(&outcome.episode_faults));
    let _ = write!(text, "<p>They destroyed the only copy of {} records.</p>", outcome.destroyed);
    text.push_str("<h2>What clients were told</h2>");
    text.push_str(&table(&shown.summary.errors));
    text.push_str("<h2>Not run</h2>");
    let not_run = if outcome.not_run.is_empty() {
        "everything could run".to_owned()
    } else {
        outcome.not_run.join("\n")
    };
    let _ = write!(text, "<pre>{}</pre>", escape(&not_run));
    let (operations, checked) = &shown.checked;
    let _ = write!(text, "<h2>Checker, over {operations} operations</h2><pre>{}</pre>", escape(checked));
    text
}

fn table<K: AsRef<str>>(counts: &BTreeMap<K, u64>) -> String {
    let row = |(name, count): (&K, &u64)| format!("<tr><td class=n>{count}<td>{}", escape(name.as_ref()));
    if counts.is_empty() {
        "<p class=soft>none</p>".to_owned()
    } else {
        format!("<table>{}</table>", counts.iter().map(row).collect::<String>())
    }
}

/// 1234567 as 1 234 567.
fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (place, digit) in digits.chars().enumerate() {
        if place > 0 && (digits.len() - place).is_multiple_of(3) {
            text.push('\u{202f}');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_numbers_are_grouped() {
        let plain = |number| grouped(number).replace('\u{202f}', " ");
        assert_eq!((plain(7), plain(1234), plain(123_456)), ("7".into(), "1 234".into(), "123 456".into()));
    }
}
