//! The HTML report: one page without scripts or other files.

use std::fmt::Write;

use crate::chart::{self, Drawing, LATENCY_LEGEND, STYLE, Span, escape};
use crate::event::Workload;
use crate::summary::Summary;
use crate::timeline::{Pause, Timeline};

pub fn page(summary: &Summary, timeline: &Timeline) -> String {
    let Summary { verdict, seconds, .. } = summary;
    let [run, hub, started] = [&summary.run, &summary.hub, &summary.started].map(|text| escape(text));
    let mut page = format!(
        "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content=\"width=device-width\">\
         <title>Fleetline verify: {verdict}</title><style>{STYLE}</style>\
         <h1>Verdict: <span class={verdict}>{verdict}</span></h1>\
         <p class=soft>The run <code>{run}</code> on the hub <code>{hub}</code> started at {started}, and took {seconds:.0} s.</p>"
    );
    if !summary.reasons.is_empty() {
        let _ = write!(page, "<h2>Why</h2><pre>{}</pre>", escape(&summary.reasons.join("\n")));
    }
    page.extend(summary.notes.iter().map(|note| format!("<p>Note: {}.</p>", escape(note))));
    let counts = summary.checks.iter().map(|check| (check.successes.to_string(), check.workload.unit()));
    page.push_str(&chart::tiles(&counts.collect::<Vec<_>>()));
    let checks = summary.checks.iter().map(|check| {
        let reason = check.reason.clone().unwrap_or_default();
        [check.workload.name().to_owned(), check.verdict.to_string(), check.figures(), reason]
    });
    page.push_str(&table("Checks", ["Workload", "Verdict", "Figures", "Reason"], checks));
    let _ = write!(
        page,
        "<div class=scroll>{}</div><p class=soft>{LATENCY_LEGEND}</p>",
        charts(summary, timeline)
    );
    let pauses = summary.pauses.iter().map(|pause| {
        [format!("{:.1} s", pause.start_seconds), format!("{:.1} s", pause.seconds), subject(pause)]
    });
    page.push_str(&table("Pauses", ["Start", "Length", "Where"], pauses));
    let errors = summary.errors.iter().map(|error| {
        let first = format!("{:.1} s", error.first_seconds);
        [first, error.count.to_string(), error.workload.name().to_owned(), error.message.clone()]
    });
    page + &table("Errors that clients got", ["First", "Count", "Workload", "Message"], errors)
}

fn charts(summary: &Summary, timeline: &Timeline) -> String {
    let span = |pause: &Pause| {
        let title = format!("{}: {:.1} s from {:.1} s", subject(pause), pause.seconds, pause.start_seconds);
        Span { from_s: pause.start_seconds, to_s: pause.start_seconds + pause.seconds, title, color: None }
    };
    let row = |workload: &Workload| {
        let pauses = summary.pauses.iter().filter(|pause| pause.workload == *workload);
        (workload.name().to_owned(), pauses.map(span).collect())
    };
    let (mut drawing, interval) = (Drawing::new(summary.seconds), timeline.interval_seconds());
    drawing.rows(
        "Pauses: a partition, device or twin without a success for a second or more",
        timeline.series.keys().map(row),
    );
    for (workload, series) in &timeline.series {
        let name = workload.name();
        if matches!(workload, Workload::Stream | Workload::Group) {
            drawing.throughput(&format!("{name}: {} per second", workload.unit()), &series.samples, interval);
        }
        if !series.latencies.is_empty() {
            drawing.latency(&format!("{name}: latency"), &series.samples, interval);
        }
    }
    drawing.finish("Pauses, throughput and latencies over time")
}

fn subject(pause: &Pause) -> String {
    format!("{}, {} {}", pause.workload.name(), pause.workload.lane_noun(), pause.index)
}

fn table<const N: usize>(
    heading: &str,
    columns: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let rows: String =
        rows.map(|row| format!("<tr><td>{}", row.map(|cell| escape(&cell)).join("<td>"))).collect();
    if rows.is_empty() {
        return format!("<h2>{heading}</h2><p class=soft>None</p>");
    }
    format!("<h2>{heading}</h2><table><tr><th>{}{rows}</table>", columns.join("<th>"))
}
