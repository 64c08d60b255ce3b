//! The episodes in which an operator makes a mistake, and then corrects it.
//!
//! An episode makes each mistake of its list in turn. After each correction, the hub must heal without further steps
//! (`healing.rs`). No node may exit unless the mistake itself ends it, and nothing restarts or repairs a node.
//!
//! Invariant: every wrong address belongs to the campaign's own network namespaces.

mod commands;
mod healing;
mod starts;

use std::io;

use fleetline_checker::operations::Fault;

use super::operations::harmless;
use super::testbed::{Allowed, Testbed};

/// A mistake and its correction.
pub struct Mistake {
    /// Its description in the report.
    name: &'static str,
    /// How many replicas of a partition it can impair.
    impaired: usize,
    /// Makes the mistake and corrects it.
    steps: fn(&mut Testbed<'_>) -> io::Result<()>,
}

const fn mistake(
    name: &'static str,
    impaired: usize,
    steps: fn(&mut Testbed<'_>) -> io::Result<()>,
) -> Mistake {
    Mistake { name, impaired, steps }
}

/// The episode `wrong-option`.
pub const OPTIONS: &[Mistake] = &[
    mistake("a start without `--advertise`", 1, starts::omit_advertise),
    mistake("a start with a mistyped address", 1, starts::mistype_address),
    mistake("a start with another node's address", 1, starts::take_address_of_peer),
    mistake("a start with wrong ports", 1, starts::mistype_ports),
    mistake("a start with other `--partitions`", 1, |bed| starts::add_options(bed, &["--partitions", "7"])),
    mistake("a start with other `--replicas`", 1, |bed| starts::add_options(bed, &["--replicas", "1"])),
    mistake("a start with an unknown option", 1, |bed| starts::add_options(bed, &["--advertize", "node"])),
];

/// The episode `old-token`. A member must ignore its token, so these mistakes need no correction.
pub const TOKENS: &[Mistake] = &[
    mistake("a restart with a used token", 1, starts::keep_token),
    mistake("a restart with an expired token", 1, starts::pass_expired_token),
    mistake("a restart with a token from before a CA rotation", 1, |bed| {
        commands::rotate_ca(bed, 1)?;
        starts::keep_token(bed)
    }),
];

/// The episode `wrong-directory`.
pub const DIRECTORIES: &[Mistake] = &[
    mistake("an empty directory on node 1", 1, |bed| starts::miss_disk(bed, 0, &[])),
    mistake("an empty directory on a joined node", 1, |bed| {
        let place = starts::any_joined(bed);
        starts::miss_disk(bed, place, &[])
    }),
    mistake("an empty directory and an expired token", 1, |bed| {
        let (place, token) = (starts::any_joined(bed), starts::expired_token(bed)?);
        starts::miss_disk(bed, place, &["--join", &token])
    }),
    mistake("two swapped directories", Fault::ALL, starts::swap_disks),
];

/// The episode `repeated-command`. The interrupted rolling restart is last, because its lock takes minutes to expire.
pub const COMMANDS: &[Mistake] = &[
    mistake("a second `serve` on a directory", 0, commands::serve_twice),
    mistake("`maintenance` twice", 0, commands::maintain_twice),
    mistake("`drain` and `undrain` twice", 0, commands::drain_twice),
    mistake("`decommission` interrupted, and then twice", 1, commands::interrupt_decommission),
    mistake("`backup create` interrupted, and then twice at once", 0, commands::interrupt_backup),
    mistake("each step of a CA rotation twice", 0, |bed| commands::rotate_ca(bed, 2)),
    mistake("`rolling-restart` twice at once", 1, commands::restart_twice),
    mistake("`rolling-restart` interrupted", 1, commands::interrupt_restart),
];

/// The episode `new-address`.
pub const ADDRESSES: &[Mistake] = &[
    mistake("a new address for one node", 1, starts::move_one),
    mistake("new addresses and seeds for all nodes", Fault::ALL, starts::move_all),
];

/// Makes and corrects each mistake, and requires that the hub heals after it.
pub fn play(bed: &mut Testbed<'_>, mistakes: &[Mistake]) -> io::Result<()> {
    // Otherwise the testbed would restart a node that has exited.
    bed.allowed = Allowed::default();
    for place in bed.all() {
        bed.intercept(place).disarm();
    }
    for (index, Mistake { name, impaired, steps }) in mistakes.iter().enumerate() {
        bed.announce(&format!("mistake: {name}"), harmless(*name, *impaired));
        let is_last = index + 1 == mistakes.len();
        steps(bed)
            .and_then(|()| healing::require_healed(bed, is_last))
            .map_err(|error| io::Error::other(format!("the hub doesn't recover from {name}: {error}")))?;
    }
    Ok(())
}
