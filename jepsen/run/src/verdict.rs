//! The result of a campaign, in one word and one line of JSON.

use std::collections::BTreeMap;

use fleetline_checker::Verdict as CheckerVerdict;
use fleetline_checker::operations::Failure;
use serde::Serialize;

/// Fewer acknowledged records than this show nothing.
const ACKED_MIN: u64 = 10_000;

/// The answer of a campaign. Only the first one is a success.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// Every promise that was looked at held.
    Valid,
    /// A promise was broken.
    Invalid,
    /// Something couldn't be looked at.
    Unknown,
    /// Nothing is wrong, but too little happened.
    Vacuous,
}

/// Everything that the verdict rests on. The first fields are those that every campaign prints.
#[derive(Clone, Debug, Serialize)]
pub struct Result {
    /// In one word.
    pub verdict: Verdict,
    /// Acknowledged records.
    pub acked: u64,
    /// Acknowledged and not there.
    pub lost: u64,
    /// There, and never sent, or definitely refused.
    pub phantom: u64,
    /// Stored more than once although sent once.
    pub duplicated_inside: u64,
    /// How often which nemesis struck.
    pub faults: BTreeMap<&'static str, u64>,
    /// How often each episode took effect.
    pub episodes: BTreeMap<String, u64>,
    /// How often each fault of the episodes took effect.
    pub episode_faults: BTreeMap<String, u64>,
    /// Missing records whose only copy an episode had destroyed. They don't count as lost.
    pub destroyed: u64,
    /// How often a partition got another leader.
    pub leader_changes: u64,
    /// Publish gap of a partition whose leader was killed: median.
    pub gap_ms_p50: f64,
    /// The same, 99th percentile.
    pub gap_ms_p99: f64,
    /// The longest time in which a partition acknowledged no record, in the rounds or the episodes.
    pub longest_pause_ms: u64,
    /// The faults or the episode of that time.
    pub longest_pause_during: Option<String>,
    /// What the QUIC devices achieved.
    pub quic: Quic,
    /// The parts that can't run here, and why.
    pub not_run: Vec<String>,
    /// Where the page is.
    pub report: String,
}

/// The totals of the QUIC devices.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Quic {
    /// Acknowledged messages.
    pub acked: u64,
    /// Address changes that a connection survived.
    pub address_changes: u64,
}

/// Reasons against `valid`, by weight.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Reasons {
    /// Broken promises.
    pub invalid: Vec<String>,
    /// The checks that couldn't be decided.
    pub unknown: Vec<String>,
    /// The expected events that didn't happen.
    pub vacuous: Vec<String>,
}

impl Reasons {
    /// Adds the result of a check of observations.
    pub fn add_check(&mut self, check: &str, result: std::result::Result<(), Failure>) {
        match result {
            Ok(()) => {}
            Err(Failure::Violated(text)) => self.invalid.push(format!("{check}: {text}")),
            Err(Failure::Vacuous(text)) => self.vacuous.push(format!("{check}: {text}")),
        }
    }

    /// Adds the verdict of a checker of histories.
    pub fn add_verdict(&mut self, checker: &str, verdict: &CheckerVerdict) {
        let line = format!("{checker}: {verdict}");
        match verdict {
            CheckerVerdict::Valid => {}
            CheckerVerdict::Invalid(_) => self.invalid.push(line),
            CheckerVerdict::Unknown(_) => self.unknown.push(line),
            CheckerVerdict::Vacuous(_) => self.vacuous.push(line),
        }
    }

    /// Notes what has to have happened, or nothing was shown. A single node has no `leader_changes`.
    pub fn need(&mut self, acked: u64, faults: u64, leader_changes: Option<u64>) {
        let mut need = |holds: bool, text: String| {
            if !holds {
                self.vacuous.push(text);
            }
        };
        need(acked >= ACKED_MIN, format!("{acked} records were acknowledged, {ACKED_MIN} are needed"));
        need(faults > 0, "no fault struck".to_owned());
        need(leader_changes != Some(0), "no partition got another leader".to_owned());
    }

    /// Requires that the QUIC devices have sent messages and survived address changes.
    pub fn need_quic(&mut self, quic: Quic) {
        if quic.acked == 0 {
            self.vacuous.push("no message of a QUIC device was acknowledged".to_owned());
        }
        if quic.address_changes == 0 {
            self.vacuous.push("no QUIC connection survived an address change".to_owned());
        }
    }

    /// The verdict that they give: the gravest first.
    pub fn verdict(&self) -> Verdict {
        match (self.invalid.is_empty(), self.unknown.is_empty(), self.vacuous.is_empty()) {
            (false, _, _) => Verdict::Invalid,
            (_, false, _) => Verdict::Unknown,
            (_, _, false) => Verdict::Vacuous,
            _ => Verdict::Valid,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Silence isn't success: each thing that has to happen is missed when it doesn't.
    #[test]
    fn too_little_is_vacuous() {
        for (acked, faults, changes, expected) in [
            (ACKED_MIN, 1, 1, Verdict::Valid),
            (ACKED_MIN - 1, 1, 1, Verdict::Vacuous),
            (ACKED_MIN, 0, 1, Verdict::Vacuous),
            (ACKED_MIN, 1, 0, Verdict::Vacuous),
        ] {
            let mut reasons = Reasons::default();
            reasons.need(acked, faults, Some(changes));
            assert_eq!(reasons.verdict(), expected);
        }
    }

    #[test]
    fn quic_devices_must_send_and_change_addresses() {
        for (acked, address_changes, expected) in
            [(1, 1, Verdict::Valid), (0, 1, Verdict::Vacuous), (1, 0, Verdict::Vacuous)]
        {
            let mut reasons = Reasons::default();
            reasons.need_quic(Quic { acked, address_changes });
            assert_eq!(reasons.verdict(), expected);
        }
    }

    /// The gravest reason decides.
    #[test]
    fn the_gravest_reason_decides() {
        let text = || vec!["why".to_owned()];
        let mut reasons = Reasons { vacuous: text(), ..Reasons::default() };
        assert_eq!(reasons.verdict(), Verdict::Vacuous);
        reasons.unknown = text();
        assert_eq!(reasons.verdict(), Verdict::Unknown);
        reasons.invalid = text();
        assert_eq!(reasons.verdict(), Verdict::Invalid);
    }
}
