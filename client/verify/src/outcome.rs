//! The result of a run in its three forms: text, JSON and HTML.

use std::fmt;

use serde_json::{Value, json};

use crate::checks::Checks;
use crate::report;
use crate::summary::{CheckSummary, Summary, Verdict};

/// The verdict with its evidence. `Display` gives the text for a terminal.
pub struct Outcome {
    summary: Summary,
    html: String,
}

impl Outcome {
    pub(crate) fn of(checks: &Checks) -> Outcome {
        let summary = Summary::of(checks);
        Outcome { html: report::page(&summary, &checks.timeline), summary }
    }

    /// The verdict.
    pub fn verdict(&self) -> Verdict {
        self.summary.verdict
    }

    /// The verdict, its reasons and the figures, for programs.
    pub fn json(&self) -> Value {
        json!(self.summary)
    }

    /// The report, as a page that needs no other file.
    pub fn html(&self) -> &str {
        &self.html
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for check in &self.summary.checks {
            let CheckSummary { workload, verdict, successes, .. } = check;
            writeln!(
                f,
                "{:8} {verdict:8} {successes} {}, {}",
                workload.name(),
                workload.unit(),
                check.figures()
            )?;
        }
        self.summary.notes.iter().try_for_each(|note| writeln!(f, "note: {note}"))?;
        self.summary.reasons.iter().try_for_each(|reason| writeln!(f, "reason: {reason}"))?;
        write!(f, "verdict: {}", self.summary.verdict)
    }
}
