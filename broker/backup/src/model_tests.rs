//! Seeded runs that interleave backups, damage to the location, pruning, restores and recoveries, against a model.
//!
//! The hub is a stand-in whose logs are lists of bytes, so that a thousand steps take a moment. The same mix of steps runs
//! on real nodes in `jepsen/local-cluster`. A failure names its seed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fleetline_env::Entropy;
use fleetline_env::memory::SeededEntropy;
use fleetline_native::model::{ArchivePiece, ArchiveRequest, Metadata, NodeInfo, Release};
use fleetline_types::{LogId, LogIndex, NodeId, PartitionId};
use futures::TryStreamExt;
use object_store::ObjectStoreExt;
use object_store::memory::InMemory;
use object_store::path::Path;
use tokio::time::{sleep, timeout};

use crate::{
    Backup, Catalog, Check, CreateOptions, Nodes, Refusal, Sealer, Store, create, fetch, prune, verify,
};

const PARTITIONS: u32 = 2;
/// How long the stand-in takes to answer, in virtual time. Other steps happen in between.
const RESPONSE_DELAY: Duration = Duration::from_millis(10);
const DAY_MS: u64 = 24 * 60 * 60 * 1000;
const FOREIGN: [&str; 6] = [
    "README",
    "backups/.DS_Store",
    "backups/old/00000000000001.json",
    "groups/1/notes.fls",
    "groups/photos/00000000000001-1.fls",
    "running/shoes.json",
];

/// The metadata of a hub with one node.
pub(crate) fn metadata(cluster: &str, partitions: u32, era: u32) -> Metadata {
    let node = NodeInfo {
        node: NodeId(1),
        client_address: String::new(),
        peer_address: String::new(),
        zone: String::new(),
        draining: false,
        alive: true,
    };
    Metadata {
        cluster: cluster.to_owned(),
        node: NodeId(1),
        partitions,
        nodes: vec![node],
        leaders: (0..partitions).map(|id| (PartitionId(id), None, vec![NodeId(1)])).collect(),
        control_leader: Some(NodeId(1)),
        release: Release::default(),
        retention: None,
        era,
        move_rate: 0,
    }
}

/// The log of each group. An entry is one byte, and all entries have term 1.
type Logs = BTreeMap<u32, Vec<u8>>;

struct Hub {
    cluster: &'static str,
    origin: &'static str,
    era: u32,
    logs: Logs,
    /// So many of the next requests for a part find no quorum.
    outages: AtomicU32,
}

impl Hub {
    fn new(cluster: &'static str, origin: &'static str) -> Hub {
        let logs = (0..=PARTITIONS).map(|group| (group, vec![0])).collect();
        Hub { cluster, origin, era: 0, logs, outages: AtomicU32::new(0) }
    }
}

impl Nodes for Hub {
    async fn metadata(&self) -> Result<Metadata, Refusal> {
        Ok(metadata(self.cluster, PARTITIONS, self.era))
    }

    async fn origin(&self) -> Result<Option<String>, Refusal> {
        Ok(Some(self.origin.to_owned()))
    }

    async fn part(&self, _node: &NodeInfo, request: ArchiveRequest) -> Result<ArchivePiece, Refusal> {
        sleep(RESPONSE_DELAY).await;
        if self.outages.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok() {
            return Err(Refusal::Silent("no quorum".to_owned()));
        }
        let log = &self.logs[&request.group.0];
        let known = request.after.map(|after| after.index.0 as usize).filter(|known| *known <= log.len());
        let known = known.unwrap_or(0);
        Ok(ArchivePiece {
            id: "part".to_owned(),
            last: LogId::new(1, log.len() as u64),
            first: LogIndex(known as u64 + 1),
            kept_from: LogIndex(1),
            bytes: log[known..].to_vec().into(),
            is_last: true,
        })
    }
}

fn wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

async fn all_files(store: &Store) -> BTreeSet<String> {
    store.list(None).map_ok(|file| file.location.to_string()).try_collect().await.unwrap()
}

/// A backup that reported success.
struct Known {
    backup: Backup,
    logs: Logs,
}

struct Run {
    seed: u64,
    random: SeededEntropy,
    store: Store,
    key: Option<Sealer>,
    hub: Hub,
    /// Advances with each step. It is the time of the next backup.
    now_ms: u64,
    known: Vec<Known>,
    /// The files that the run has damaged or removed.
    harmed: BTreeSet<String>,
    foreign: BTreeSet<String>,
}

impl Run {
    fn new(seed: u64) -> Run {
        let random = SeededEntropy::new(seed);
        Run {
            seed,
            key: (seed % 2 == 1).then(|| Sealer::new([7; 32], Arc::new(SeededEntropy::new(seed)))),
            random,
            store: Arc::new(InMemory::new()),
            hub: Hub::new("hub", "first"),
            now_ms: 1,
            known: Vec::new(),
            harmed: BTreeSet::new(),
            foreign: BTreeSet::new(),
        }
    }

    fn below(&self, bound: usize) -> usize {
        (self.random.next_u64() % bound as u64) as usize
    }

    fn check(&self) -> Check {
        [Check::Content, Check::Metadata][self.below(2)]
    }

    fn is_readable(&self, backup: &Backup) -> bool {
        !self.harmed.contains(backup.object().as_ref())
    }

    fn is_intact(&self, backup: &Backup) -> bool {
        self.is_readable(backup) && backup.pieces().all(|piece| !self.harmed.contains(&piece.object))
    }

    fn write(&mut self) {
        for _ in 0..=self.below(4) {
            let group = self.below(self.hub.logs.len()) as u32;
            let entry = self.below(256) as u8;
            self.hub.logs.get_mut(&group).unwrap().push(entry);
        }
    }

    /// Makes a backup, at times with `prune` running beside it.
    async fn back_up(&mut self) {
        let options =
            CreateOptions { full: self.below(8) == 0, check: self.check(), ..CreateOptions::default() };
        self.hub.outages.store(self.below(3) as u32, Ordering::Relaxed);
        let is_pruned = self.below(3) == 0;
        let creating = create(&self.hub, &self.store, self.key.as_ref(), self.now_ms, options, drop);
        let pruning = async {
            if is_pruned {
                sleep(RESPONSE_DELAY + RESPONSE_DELAY / 2).await;
                prune(&self.store, self.now_ms, wall_ms(), crate::Check::default(), drop).await.unwrap();
            }
        };
        let backup = tokio::join!(creating, pruning).0.unwrap().backup;
        if is_pruned {
            self.expect_pruned(self.now_ms);
        }
        assert!(self.is_intact(&backup), "seed {}: a new backup builds on a damaged piece", self.seed);
        self.known.push(Known { backup, logs: self.hub.logs.clone() });
    }

    /// Begins a backup and drops it after it has written the control group.
    async fn kill_backup(&self) {
        let creating = create(
            &self.hub,
            &self.store,
            self.key.as_ref(),
            self.now_ms,
            crate::CreateOptions::default(),
            drop,
        );
        assert!(timeout(RESPONSE_DELAY + RESPONSE_DELAY / 2, creating).await.is_err());
    }

    async fn damage(&mut self) {
        let files = all_files(&self.store).await;
        let intact: Vec<&String> = files
            .iter()
            .filter(|file| !self.foreign.contains(*file) && !self.harmed.contains(*file))
            .collect();
        if intact.is_empty() {
            return;
        }
        let name = intact[self.below(intact.len())];
        let path = Path::from(name.as_str());
        let mut bytes = self.store.get(&path).await.unwrap().bytes().await.unwrap().to_vec();
        match self.below(3) {
            0 => self.store.delete(&path).await.unwrap(),
            how => {
                let at = self.below(bytes.len());
                if how == 1 {
                    bytes.truncate(at);
                } else {
                    bytes[at] ^= 0x80;
                }
                self.store.put(&path, bytes.into()).await.unwrap();
            }
        }
        self.harmed.insert(name.clone());
    }

    async fn add_foreign_file(&mut self) {
        let name = FOREIGN[self.below(FOREIGN.len())];
        self.store.put(&Path::from(name), "not ours".into()).await.unwrap();
        self.foreign.insert(name.to_owned());
    }

    /// Prunes, either now or when all files are two days old.
    async fn prune(&mut self) {
        let before_ms = self.below(self.now_ms as usize + 1) as u64;
        let is_later = self.below(2) == 0;
        let now_ms = wall_ms() + if is_later { 2 * DAY_MS } else { 0 };
        prune(&self.store, before_ms, now_ms, self.check(), drop).await.unwrap();
        self.expect_pruned(before_ms);
        if is_later && Catalog::read(&self.store).await.unwrap().unreadable.is_empty() {
            let mut needed = self.foreign.clone();
            for Known { backup, .. } in self.known.iter().filter(|known| self.is_readable(&known.backup)) {
                needed.insert(backup.object().to_string());
                needed.extend(backup.pieces().map(|piece| piece.object.clone()));
            }
            let files = all_files(&self.store).await;
            let left: Vec<_> =
                files.iter().filter(|file| !needed.contains(file.trim_end_matches(".damaged"))).collect();
            assert!(left.is_empty(), "seed {}: leftovers {left:?}", self.seed);
        }
    }

    /// An old backup goes if a later one is intact.
    fn expect_pruned(&mut self, before_ms: u64) {
        let intact = self.known.iter().rfind(|known| self.is_intact(&known.backup));
        let kept_from = intact.map_or(0, |known| known.backup.made_ms).min(before_ms);
        self.known.retain(|known| known.backup.made_ms >= kept_from);
    }

    /// Restores any readable backup. That works exactly if none of its files was harmed.
    async fn restore(&mut self) {
        let readable: Vec<&Known> =
            self.known.iter().filter(|known| self.is_readable(&known.backup)).collect();
        if readable.is_empty() {
            return;
        }
        let known = readable[self.below(readable.len())];
        let catalog = Catalog::read(&self.store).await.unwrap();
        let backup = catalog.choose(None, Some(known.backup.made_ms)).unwrap().backup;
        let is_intact = self.is_intact(&known.backup);
        assert_eq!(verify(&self.store, backup).await.is_ok(), is_intact, "seed {}", self.seed);
        let folder = tempfile::tempdir().unwrap();
        let mut logs = Logs::new();
        for (group, copy) in &backup.groups {
            if let Ok(files) = fetch(&self.store, copy, self.key.as_ref(), folder.path()).await {
                logs.insert(*group, files.iter().flat_map(|file| std::fs::read(file).unwrap()).collect());
            }
        }
        assert!(logs.iter().all(|(group, log)| *log == known.logs[group]), "seed {}: wrong data", self.seed);
        assert_eq!(logs.len() == known.logs.len(), is_intact, "seed {}", self.seed);
        if is_intact {
            self.hub.logs = logs;
            self.hub.era += 1;
        }
    }

    /// A recovery loses the ends of the logs. Later entries get the same indexes again.
    fn recover(&mut self) {
        for group in 0..=PARTITIONS {
            let kept = 1 + self.below(self.hub.logs[&group].len());
            self.hub.logs.get_mut(&group).unwrap().truncate(kept);
        }
        self.hub.era += 1;
    }

    /// Another hub, or the same cluster founded again, is refused and writes nothing.
    async fn intrude(&self) {
        if self.known.iter().any(|known| self.is_readable(&known.backup)) {
            let other =
                if self.below(2) == 0 { Hub::new("other", "first") } else { Hub::new("hub", "second") };
            let before = all_files(&self.store).await;
            let refused =
                create(&other, &self.store, None, self.now_ms, crate::CreateOptions::default(), drop)
                    .await
                    .unwrap_err()
                    .to_string();
            assert!(refused.contains("this location has backups of"), "seed {}: {refused}", self.seed);
            assert_eq!(all_files(&self.store).await, before);
        }
    }

    /// The location lists the backups of the model, and has lost no file that it should keep.
    async fn compare(&self) {
        let readable = self.known.iter().map(|known| &known.backup).filter(|backup| self.is_readable(backup));
        let expected: Vec<Backup> = readable.cloned().collect();
        assert_eq!(Catalog::read(&self.store).await.unwrap().backups, expected, "seed {}", self.seed);
        let files = all_files(&self.store).await;
        let pieces = expected.iter().flat_map(Backup::pieces).map(|piece| &piece.object);
        for name in pieces.chain(&self.foreign).filter(|name| !self.harmed.contains(*name)) {
            assert!(files.contains(name), "seed {}: {name} is gone", self.seed);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn backups_agree_with_the_model() {
    for seed in 0..40 {
        let mut run = Run::new(seed);
        for _ in 0..60 {
            match run.below(20) {
                0..4 => run.write(),
                4..9 => run.back_up().await,
                9 => run.kill_backup().await,
                10..12 => run.damage().await,
                12 => run.add_foreign_file().await,
                13..15 => run.prune().await,
                15..18 => run.restore().await,
                18 => run.recover(),
                _ => run.intrude().await,
            }
            run.compare().await;
            run.now_ms += 2;
        }
    }
}

/// Release 0.2.0 let two hubs share a location.
#[tokio::test(start_paused = true)]
async fn each_hub_in_a_shared_location_keeps_its_newest_backup() {
    let (shared, other): (Store, Store) = (Arc::new(InMemory::new()), Arc::new(InMemory::new()));
    let first = Hub::new("first", "");
    let second = Hub::new("second", "");
    create(&first, &shared, None, 1, crate::CreateOptions::default(), drop).await.unwrap();
    create(&second, &other, None, 2, crate::CreateOptions::default(), drop).await.unwrap();
    for name in all_files(&other).await {
        let bytes = other.get(&name.as_str().into()).await.unwrap().bytes().await.unwrap();
        shared.put(&name.into(), bytes.into()).await.unwrap();
    }
    create(&second, &shared, None, 3, crate::CreateOptions::default(), drop).await.unwrap();
    prune(&shared, 100, wall_ms(), crate::Check::default(), drop).await.unwrap();
    let left = Catalog::read(&shared).await.unwrap().backups;
    assert_eq!(left.iter().map(|backup| backup.made_ms).collect::<Vec<_>>(), [1, 3]);
}

/// A second backup overtakes a slow one, and `prune` removes the manifest that the slow one builds on.
#[tokio::test(start_paused = true)]
async fn prune_spares_the_pieces_that_a_running_backup_builds_on() {
    let store: Store = Arc::new(InMemory::new());
    let slow = Hub::new("hub", "");
    let fast = Hub::new("hub", "");
    create(&fast, &store, None, 1, crate::CreateOptions::default(), drop).await.unwrap();
    slow.outages.store(5, Ordering::Relaxed);
    let overtaking = async {
        sleep(RESPONSE_DELAY).await;
        let full = CreateOptions { full: true, ..CreateOptions::default() };
        create(&fast, &store, None, 3, full, drop).await.unwrap();
        assert_eq!(prune(&store, 100, wall_ms(), crate::Check::default(), drop).await.unwrap().backups, 1);
    };
    let made =
        tokio::join!(create(&slow, &store, None, 2, crate::CreateOptions::default(), drop), overtaking)
            .0
            .unwrap();
    assert_eq!(made.new_bytes, 0);
    verify(&store, &made.backup).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_backup_fails_when_a_reused_piece_disappears_while_it_runs() {
    let (store, hub): (Store, _) = (Arc::new(InMemory::new()), Hub::new("hub", ""));
    let first = create(&hub, &store, None, 1, crate::CreateOptions::default(), drop).await.unwrap().backup;
    let expiring = async {
        sleep(RESPONSE_DELAY / 2).await;
        store.delete(&first.groups[&0].pieces[0].object.as_str().into()).await.unwrap();
    };
    let failed = tokio::join!(create(&hub, &store, None, 2, crate::CreateOptions::default(), drop), expiring)
        .0
        .unwrap_err();
    assert!(failed.to_string().contains("removed while"), "{failed}");
    verify(
        &store,
        &create(&hub, &store, None, 3, crate::CreateOptions::default(), drop).await.unwrap().backup,
    )
    .await
    .unwrap();
}
