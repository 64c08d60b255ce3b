//! The timeline of a campaign as SVG: faults, throughput, latency and leaders above each other.

use std::collections::BTreeMap;

use fleetline_verify::chart::{Drawing, Span};

use crate::timeline::{Reign, Summary};

/// Colours that colour-blind people tell apart (Okabe and Ito), by number of node.
const COLOURS: [&str; 8] =
    ["#0072b2", "#e69f00", "#009e73", "#cc79a7", "#56b4e9", "#d55e00", "#8c8c00", "#666666"];

/// The colour of a node.
pub fn colour(node: u64) -> &'static str {
    COLOURS[(node.saturating_sub(1) % COLOURS.len() as u64) as usize]
}

/// Faults, throughput, latency and leaders.
pub fn timeline(summary: &Summary) -> String {
    let seconds = summary.seconds.len() as f64;
    let mut faults: BTreeMap<String, Vec<Span>> = BTreeMap::new();
    for fault in &summary.faults {
        let title = format!("{:.1} s to {:.1} s: {}", fault.from_s, fault.to_s, fault.detail);
        let span = Span { from_s: fault.from_s, to_s: fault.to_s, title, color: None };
        faults.entry(fault.nemesis.to_owned()).or_default().push(span);
    }
    let leaders = summary
        .reigns
        .iter()
        .map(|(partition, reigns)| (format!("partition {partition}"), spans(reigns, seconds)));
    let mut drawing = Drawing::new(seconds);
    drawing.rows("Faults, from their beginning until every node was ready again", faults);
    drawing.throughput("Acknowledged records a second", &summary.seconds, 1.0);
    drawing.latency("Time to acknowledgement: median and 99th percentile", &summary.seconds, 1.0);
    drawing.rows("Who leads each partition", leaders);
    drawing.finish("Timeline of the campaign")
}

/// Each reign lasts until the next one, or until `end_s`.
fn spans(reigns: &[Reign], end_s: f64) -> Vec<Span> {
    let ends = reigns.iter().skip(1).map(|next| next.from_s).chain([end_s]);
    let span = |(&Reign { from_s, term, leader }, to_s)| {
        let title = format!("node {leader}, term {term}, from {from_s:.1} s");
        Span { from_s, to_s, title, color: Some(colour(leader)) }
    };
    reigns.iter().zip(ends).map(span).collect()
}
