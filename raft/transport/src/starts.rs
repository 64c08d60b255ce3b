//! Tells a data directory from its old copies and clones, by the starts that peers have seen.
//!
//! An old copy lacks entries that the node acknowledged later, and can't know that by itself. So each start draws a
//! nonce, and peers remember the last start that they admitted. A directory is admitted only if that start is one of its
//! own. `tcp/start_exchange` and the simulation drive these steps in both directions of each new connection:
//!
//! ```text
//!   node                                              peer
//!     │ ◄── the starts of the node that it knows ───── │  sightings_of
//!     │  claim: are they mine? If not, I am a copy     │
//!     │ ─── my start follows those ──────────────────► │  admit: remembers the start
//! ```
//!
//! The node learns what a peer remembers before the peer can remember anything new. It therefore keeps only a few starts
//! for each peer, however many starts the peer misses. A claim also passes on the sightings of other nodes, for a peer
//! that was down when those started.
//!
//! Invariants:
//! 1. The caller stores a changed history durably before it sends the result, or uses the connection.
//! 2. Starts that a peer was never told of change nothing in how that peer's sightings are checked.
//! 3. The number of a start exceeds that of every earlier start that a peer was told of.
//!
//! Not here: I/O, clocks and randomness, and whether two processes run at once (`tcp/presence`). A copy that was made
//! after the last start that any reachable peer knows of can't be told from the original.

use std::collections::BTreeMap;

use fleetline_types::{NodeId, mutant, situation};
use serde::{Deserialize, Serialize};

use crate::tcp::Incarnation;

#[cfg(test)]
mod tests;

/// A retired directory continues at the next multiple of this number. No directory is started so often.
const GENERATION: u64 = 1 << 32;
/// The most starts that are kept for a peer that hasn't confirmed them. Only a cloned peer needs more than two.
const OFFERED_MAX: usize = 8;
/// The most peers whose knowledge of this directory is tracked, and the most sightings that are passed on.
const PEERS_MAX: usize = 256;
/// The planted bug: starts are compared only by their numbers.
fn only_counts() -> bool {
    mutant("a copy is judged by its number of starts")
}

/// One start of a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Start {
    number: u64,
    nonce: String,
}

impl Start {
    /// Whether `other` is this start, or has a lower number.
    fn covers(&self, other: &Start) -> bool {
        other.number < self.number || other == self
    }
}

/// The starts of this directory that one peer may remember.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct AnnouncedStarts {
    /// The peer has known this start. It remembers an earlier start only if it was itself put back to a copy.
    known: Start,
    /// Later starts that were claimed, oldest first.
    offered: Vec<Start>,
}

impl AnnouncedStarts {
    fn newest(&self) -> &Start {
        self.offered.last().unwrap_or(&self.known)
    }
}

/// A start of a node that some peer has admitted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sighting {
    /// The peer that admitted it. `None` for the sender of the sighting.
    witness: Option<u64>,
    incarnation: String,
}

impl Sighting {
    fn direct(incarnation: &str) -> Sighting {
        Sighting { witness: None, incarnation: incarnation.to_owned() }
    }
}

/// A node's statement that its start follows the starts that a peer knows of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    incarnation: String,
    follows: Vec<Sighting>,
    /// The newest start that the sender knows of each third node.
    others: BTreeMap<u64, Sighting>,
}

/// The directory is an old copy or a clone: a peer has seen a start that it lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outdated;

/// The fate of a retired directory. In both cases the node stops, and has lost acknowledged entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retired {
    /// The next start takes the original's place, and its replicas are rebuilt before they vote.
    Rebuild,
    /// The original has run beside this copy, and may only be restarting. An operator must allow the next start.
    Duplicate,
}

/// A data directory's record of its own starts and of those of its peers. See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StartHistory {
    disk: String,
    current: Start,
    /// Sightings up to this start are accepted from every peer. They predate this history, or were replaced by a rebuild.
    floor: Start,
    #[serde(rename = "told")]
    announced: BTreeMap<u64, AnnouncedStarts>,
    /// The number of a start that a peer has seen and this directory lacks.
    overtaken_by: Option<u64>,
    /// Another process was connected as this node, and no peer has admitted this directory since.
    has_rival: bool,
    /// The last start of each peer that this node has admitted.
    seen: BTreeMap<u64, String>,
    /// Later starts of peers, which other nodes have admitted.
    reported: BTreeMap<u64, Sighting>,
}

impl StartHistory {
    /// The history of a directory that an earlier release ran last: its last start, and those that it saw of its peers.
    pub fn inherited(number: u64, nonce: &str, seen: BTreeMap<u64, String>) -> StartHistory {
        StartHistory { floor: Start { number, nonce: nonce.to_owned() }, seen, ..StartHistory::default() }
    }

    /// Begins a start of the directory with the id `disk`. `nonce` must be random.
    pub fn begin(&mut self, disk: &str, nonce: u64) {
        let numbers = self.announced.values().map(|starts| starts.newest().number);
        let counted = if only_counts() { self.current.number } else { 0 };
        let last = numbers.fold(self.floor.number.max(counted), u64::max);
        disk.clone_into(&mut self.disk);
        self.current = Start { number: last.saturating_add(1), nonce: format!("{nonce:016x}") };
    }

    /// The current start, as the hello names it.
    pub fn incarnation(&self) -> Incarnation {
        let Start { number, nonce } = self.current.clone();
        Incarnation { disk: self.disk.clone(), start: Some((number, nonce)) }
    }

    /// The last admitted start of each peer.
    pub fn seen(&self) -> &BTreeMap<u64, String> {
        &self.seen
    }

    /// The starts that `peer` must have in its history.
    pub fn sightings_of(&self, peer: NodeId) -> Vec<Sighting> {
        let seen = self.seen.get(&peer.0).map(|incarnation| Sighting::direct(incarnation));
        seen.into_iter().chain(self.reported.get(&peer.0).cloned()).collect()
    }

    /// Checks the sightings that `peer` has of this node, and records that it may remember the current start from now on.
    ///
    /// # Errors
    /// If this or an earlier sighting is not a start of this directory. Call [`StartHistory::retire`] then.
    pub fn claim(&mut self, peer: NodeId, sightings: &[Sighting]) -> Result<Claim, Outdated> {
        let mut remembered = None;
        for sighting in sightings {
            let Incarnation { disk, start } = Incarnation::parse(&sighting.incarnation);
            let Some((number, nonce)) = start.filter(|_| disk == self.disk) else { continue };
            let start = Start { number, nonce };
            if !self.was_announced(sighting.witness.unwrap_or(peer.0), &start) {
                situation("a peer has seen a start that a directory lacks");
                self.overtaken_by = self.overtaken_by.max(Some(number));
            } else if sighting.witness.is_none() {
                remembered = Some(start);
            }
        }
        self.check_current()?;
        if remembered.as_ref() == Some(&self.current) {
            self.has_rival = false;
        } else {
            self.offer(peer, remembered);
        }
        let seen = self.seen.iter().map(|(node, incarnation)| (*node, Sighting::direct(incarnation)));
        let mut others: BTreeMap<u64, Sighting> = seen.collect();
        others.extend(self.reported.clone());
        others.remove(&peer.0);
        let others = others.into_iter().take(PEERS_MAX).collect();
        Ok(Claim { incarnation: self.incarnation().to_string(), follows: sightings.to_vec(), others })
    }

    /// Remembers the start that `peer` claims. Returns `false`, and changes nothing, if this node has learned of another
    /// start since it sent its sightings. The peer must then be asked again.
    #[must_use]
    pub fn admit(&mut self, peer: NodeId, claim: &Claim) -> bool {
        let is_followed =
            |known: &Sighting| known.incarnation == claim.incarnation || claim.follows.contains(known);
        if !self.sightings_of(peer).iter().all(is_followed) {
            return false;
        }
        self.remember(peer, &claim.incarnation);
        for (node, sighting) in &claim.others {
            let witness = sighting.witness.or(Some(peer.0));
            self.note_report(*node, Sighting { witness, ..sighting.clone() });
        }
        true
    }

    /// Records that a peer refuses this node because another process is connected in its name.
    pub fn note_rival(&mut self) {
        self.has_rival = true;
    }

    /// Ends the current start of a directory that turned out to be a copy. Peers admit the next start whatever they have
    /// seen, so store the loss of entries in the same write.
    pub fn retire(&mut self) -> Retired {
        let newest = self.current.number.max(self.overtaken_by.take().unwrap_or(0));
        let number = (newest / GENERATION + 1).saturating_mul(GENERATION).max(self.floor.number);
        self.floor = Start { number, nonce: self.current.nonce.clone() };
        self.announced.clear();
        if std::mem::take(&mut self.has_rival) { Retired::Duplicate } else { Retired::Rebuild }
    }

    /// Forgets what the peers were and said. A recovery makes its directories the originals, however old they are.
    pub fn forget_peers(&mut self) {
        self.seen.clear();
        self.reported.clear();
        (self.overtaken_by, self.has_rival) = (None, false);
    }

    /// Forgets the starts of nodes that have left the cluster.
    pub fn forget_removed(&mut self, is_removed: impl Fn(NodeId) -> bool) {
        self.seen.retain(|node, _| !is_removed(NodeId(*node)));
        self.reported.retain(|node, _| !is_removed(NodeId(*node)));
    }

    fn is_retired(&self) -> bool {
        self.floor.number >= self.current.number
    }

    fn check_current(&self) -> Result<(), Outdated> {
        if self.overtaken_by.is_some() || self.is_retired() { Err(Outdated) } else { Ok(()) }
    }

    /// Whether `witness` can have `start` from this directory.
    fn was_announced(&self, witness: u64, start: &Start) -> bool {
        if only_counts() {
            return self.current.covers(start);
        }
        let has = |starts: &AnnouncedStarts| starts.known.covers(start) || starts.offered.contains(start);
        *start == self.current || self.floor.covers(start) || self.announced.get(&witness).is_some_and(has)
    }

    fn offer(&mut self, peer: NodeId, remembered: Option<Start>) {
        let starts = self.announced.entry(peer.0).or_default();
        if let Some(known) = remembered.filter(|start| start.number > starts.known.number) {
            starts.offered.retain(|start| start.number > known.number);
            starts.known = known;
        }
        if *starts.newest() != self.current {
            starts.offered.push(self.current.clone());
        }
        if starts.offered.len() > OFFERED_MAX {
            starts.offered.remove(0);
        }
        self.limit_peers();
    }

    /// Stops tracking the peer that has been away longest. Any start that it may remember is accepted from then on.
    fn limit_peers(&mut self) {
        if self.announced.len() <= PEERS_MAX {
            return;
        }
        let oldest = self.announced.iter().min_by_key(|(_, starts)| starts.newest().number);
        let Some((peer, newest)) = oldest.map(|(peer, starts)| (*peer, starts.newest().clone())) else {
            return;
        };
        if newest != self.current {
            self.announced.remove(&peer);
            if newest.number > self.floor.number {
                self.floor = newest;
            }
        }
    }

    fn remember(&mut self, peer: NodeId, incarnation: &str) {
        self.seen.insert(peer.0, incarnation.to_owned());
        self.reported.remove(&peer.0);
    }

    /// Keeps a sighting of `node`, unless this node knows of a later start.
    fn note_report(&mut self, node: u64, report: Sighting) {
        let number = |text: &str| Incarnation::parse(text).start.map(|(number, _)| number);
        let reported = number(&report.incarnation);
        let is_news =
            self.seen.get(&node).is_none_or(|seen| *seen != report.incarnation && number(seen) <= reported);
        let is_newest = match self.reported.get(&node) {
            Some(earlier) => number(&earlier.incarnation) < reported,
            None => self.reported.len() < PEERS_MAX,
        };
        if is_news && is_newest {
            situation("a start is known only from another peer");
            self.reported.insert(node, report);
        }
    }
}

/// Runs the exchange of a new connection between two nodes in one step.
///
/// # Errors
/// The node whose directory is a copy. Neither node has admitted the other.
pub fn meet(
    (one, of_one): (NodeId, &mut StartHistory),
    (other, of_other): (NodeId, &mut StartHistory),
) -> Result<(), NodeId> {
    let first = of_one.claim(other, &of_other.sightings_of(one)).map_err(|Outdated| one)?;
    let second = of_other.claim(one, &of_one.sightings_of(other)).map_err(|Outdated| other)?;
    let admitted = [of_other.admit(one, &first), of_one.admit(other, &second)];
    debug_assert_eq!(admitted, [true; 2], "nothing was learned between the sightings and the claims");
    Ok(())
}
