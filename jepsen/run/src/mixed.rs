//! Keeps a cluster half way through a rolling upgrade, for `--old-binary`.
//!
//! The old release creates the cluster, and nodes that join run it too. So one old node always remains, and the feature level
//! never rises.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use fleetline_local_cluster::LocalCluster;

/// Which nodes run the binary under test.
pub struct Mixed {
    binary: PathBuf,
    /// The numbers of the upgraded nodes.
    upgraded: BTreeSet<usize>,
}

impl Mixed {
    /// For a cluster whose nodes all run the old release.
    pub fn new(binary: &Path) -> Mixed {
        Mixed { binary: binary.to_owned(), upgraded: BTreeSet::new() }
    }

    /// Restarts nodes with the binary under test until a bare majority runs it. All nodes must be ready.
    ///
    /// # Errors
    /// When a node doesn't start.
    pub fn upgrade_majority(&mut self, cluster: &mut LocalCluster) -> io::Result<()> {
        let old: Vec<usize> = (0..cluster.len())
            .filter(|place| !self.upgraded.contains(&cluster.node(*place).number()))
            .collect();
        for place in &old[..old.len().saturating_sub(cluster.len() / 2)] {
            let node = cluster.node(*place);
            node.stop()?;
            node.set_binary(&self.binary);
            node.start(&[])?;
            node.wait_ready()?;
            self.upgraded.insert(node.number());
            eprintln!("            node {} now runs {}", node.number(), self.binary.display());
        }
        Ok(())
    }
}
