//! The first half of a node's start: opens the data directory, connects to peers, and starts the Raft groups.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fleetline_config::NodeConfig;
use fleetline_env::Clock;
use fleetline_env::real::{RealClock, RealEntropy};
use fleetline_hub::memory_pool::MemoryPool;
use fleetline_hub::periodic;
use fleetline_log::SegLog;
use fleetline_partition::HubTime;
use fleetline_pki::Authority;
use fleetline_raft_driver::{Driver, DriverOptions};
use fleetline_raft_group::{GroupConfig, align_ticks};
use fleetline_raft_transport::PeerTransport;
use fleetline_raft_transport::tcp::{Listen, Silence, TcpOptions, TcpTransport};
use fleetline_types::NodeId;
use tokio::sync::watch;

use crate::addresses::{certificate_hosts, host_of, local_client_address, peer_address};
use crate::control_group::Control;
use crate::error::NodeError;
use crate::health::lost_data;
use crate::maintenance::record_ages::RecordAges;
use crate::membership::cloned_data_dir::{self, RejectingPeers};
use crate::membership::peer_addresses;
use crate::memory::sizes::Sizes;
use crate::pki::authentication::Authenticator;
use crate::pki::certificates::Certificates;
use crate::recovery;
use crate::recovery::online::OnlineRecovery;
use crate::replicas::LocalReplicas;
use crate::settings_lease::SettingsLease;
use crate::storage::data_dir::{DataDir, Identity};
use crate::storage::incarnation::{History, HistoryFiles, check_not_duplicate};
use crate::storage::only_copies;
use crate::storage::probation::Probation;
use crate::storage::spare_keeper::SpareKeeper;
use crate::storage::stores::{Storage, open_storage};
use crate::storage::uploads;
use crate::two_hubs::evidence::Evidence;
use crate::two_hubs::{TwoHubs, TwoHubsParts};
use crate::wiring::bootstrap;

/// A node with fewer worker threads gains nothing from a second connection for its appends to a peer.
const THREADS_FOR_TWO_LANES: usize = 4;

/// How long a partition must be idle before its replicas stop their timers.
const QUIESCE_AFTER: Duration = Duration::from_secs(2);

/// A node whose Raft groups run, and which serves no clients yet.
pub(super) struct Replication {
    pub(super) config: NodeConfig,
    pub(super) data: DataDir,
    pub(super) identity: Identity,
    pub(super) memory: Arc<HistoryFiles>,
    pub(super) pool: MemoryPool,
    pub(super) objects: uploads::Objects,
    pub(super) certs: Arc<Certificates>,
    pub(super) rights: Arc<Authenticator>,
    pub(super) refused_by: Arc<RejectingPeers>,
    pub(super) two_hubs: Arc<TwoHubs>,
    pub(super) segments: Arc<SegLog>,
    pub(super) spare_keeper: SpareKeeper,
    pub(super) record_ages: Arc<RecordAges>,
    pub(super) driver: Arc<Driver>,
    pub(super) control: Control,
    pub(super) lease: Arc<SettingsLease>,
    pub(super) hosting: Arc<LocalReplicas>,
    pub(super) recovery: OnlineRecovery,
    pub(super) clock: Arc<HubTime>,
    /// Receives the reason why the node must stop.
    pub(super) failed: watch::Sender<Option<String>>,
}

impl Replication {
    /// `authority` is the CA of a new cluster, if it was created in advance.
    pub(super) async fn start(
        config: NodeConfig,
        authority: Option<&Authority>,
    ) -> Result<Replication, NodeError> {
        let clock: Arc<dyn Clock> = Arc::new(RealClock::new());
        let data = DataDir::open_with(&config)?;
        let life = History::read(&data)?;
        let known = data.identity()?;
        known.iter().try_for_each(|identity| life.check_start(identity))?;
        check_not_duplicate(&data)?;
        recovery::check_finished(&data)?;
        let storage = open_storage(&config, &data, clock.clone(), life.past(known.as_ref()));
        let storage = storage.map_err(|error| lost_data::with_remedy(error, &config))?;
        let objects = uploads::open(&config, &data, known.is_none()).await?;
        let identity = match known {
            Some(identity) => identity,
            None => bootstrap::create_identity(&config, &data, storage.log.as_ref(), authority)?,
        };
        let node = identity.node_id();
        let mut hosts = certificate_hosts(&config);
        hosts.push(host_of(&local_client_address(&config)));
        let certs = Certificates::open(&config, data.certs(), &identity, &hosts)?;
        let memory = HistoryFiles::begin(&data, life, &RealEntropy)?;
        let failed = watch::Sender::new(None);
        let rights = Authenticator::new(&identity.cluster);
        let refused_by = Arc::<RejectingPeers>::default();
        let evidence = Arc::<Evidence>::default();
        let meeting = PeerHandshake {
            evidence: evidence.clone(),
            memory: memory.clone(),
            failed: failed.clone(),
            rights: rights.clone(),
            refused_by: refused_by.clone(),
            is_restored_part: matches!(Probation::read(&data)?, Some(Probation::Restored(former)) if former.has_parts),
        };
        let driver = start_driver(&config, &identity, &certs, &storage, meeting).await?;
        periodic::align(driver.timer_origin());
        driver.let_groups_rest(QUIESCE_AFTER);
        peer_addresses::load(&driver, &data, &identity);
        let clock = Arc::new(HubTime::of_node(clock, driver.store().as_ref(), identity.partitions));
        let hosting = LocalReplicas::new(
            driver.clone(),
            storage.snapshots.clone(),
            storage.spares.clone(),
            clock.clone(),
            identity.partitions,
            config.catch_up_log.0,
        );
        recovery::finish::hold_changes(&driver, &data);
        let started = Control::start(driver.clone(), &hosting).await;
        let (control, group) = started.map_err(|error| lost_data::with_remedy(error, &config))?;
        let lease = SettingsLease::new(driver.clone(), control.clone());
        rights.use_control_state(&control, &hosting, &lease);
        let recovery = OnlineRecovery {
            driver: driver.clone(),
            control: control.clone(),
            hosting: hosting.clone(),
            data: data.clone(),
            storage: storage.clone().into(),
            partitions: identity.partitions,
            era: memory.era(),
        };
        recovery.keep_stopped().await?;
        hosting.start_stored().await?;
        tokio::spawn(only_copies::record(Arc::downgrade(&driver), data.clone()));
        // Only the node that created the cluster has the CA's key in its data directory. If its log has lost entries, the
        // cluster may exist already, and the other nodes restore the log.
        let has_lost_entries = driver.log().state(group.id()).amnesia;
        if let Some(authority) = certs.authority_for_new_cluster()
            && node == NodeId(1)
            && !has_lost_entries
        {
            group.initialize(&BTreeSet::from([node])).await?;
            bootstrap::create_cluster(&config, &identity, &control, authority).await?;
        }
        let parts = TwoHubsParts {
            driver: driver.clone(),
            control: control.clone(),
            data: data.clone(),
            cluster: identity.cluster.clone(),
            era: memory.era(),
            tls: certs.live().peer_client().map_err(NodeError::certificates)?,
            evidence,
        };
        let two_hubs = TwoHubs::start(parts, &config).await?;
        let spare_keeper = SpareKeeper::new(storage.tables, &data, &identity);
        Ok(Replication {
            pool: Sizes::of(&config).pool(),
            record_ages: RecordAges::load(data.clone(), hosting.clone()),
            config,
            data,
            identity,
            memory,
            objects,
            certs,
            rights,
            refused_by,
            two_hubs,
            segments: storage.segments,
            spare_keeper,
            driver,
            control,
            lease,
            hosting,
            recovery,
            clock,
            failed,
        })
    }
}

/// The peer transport's inputs besides certificates: this node's incarnation, and the handler for rejections.
struct PeerHandshake {
    evidence: Arc<Evidence>,
    memory: Arc<HistoryFiles>,
    failed: watch::Sender<Option<String>>,
    rights: Arc<Authenticator>,
    refused_by: Arc<RejectingPeers>,
    is_restored_part: bool,
}

async fn start_driver(
    config: &NodeConfig,
    identity: &Identity,
    certs: &Certificates,
    storage: &Storage,
    PeerHandshake { evidence, memory, failed, rights, refused_by, is_restored_part }: PeerHandshake,
) -> Result<Arc<Driver>, NodeError> {
    let beat = config.heartbeat.duration();
    align_ticks(beat);
    let election_min = config.election_min.duration();
    let election_max = config.election_max.duration();
    let options = DriverOptions {
        node: identity.node_id(),
        config: Sizes::of(config).group(GroupConfig {
            ack_delay: config.ack_delay.duration(),
            ..GroupConfig::of_node(beat, (election_min, election_max))
        }),
        log: storage.log.clone(),
        store: storage.store.clone(),
    };
    let authenticator = rights.clone();
    let mut tcp = TcpOptions::new(
        identity.node_id(),
        identity.cluster.clone(),
        memory.incarnation(),
        Listen::Address(config.peer_listen),
        certs.live().peer_server().map_err(NodeError::certificates)?,
        certs.live().peer_client().map_err(NodeError::certificates)?,
        Arc::new(move |certificate| authenticator.node_of(certificate)),
    );
    let restored = rights.clone();
    tcp.is_era_final = Arc::new(move || restored.is_era_final());
    tcp.may_call_earlier_era = is_restored_part;
    let (recovered, era) = (rights.clone(), memory.era());
    tcp.is_given_up = Arc::new(move |node| recovered.is_given_up(node, era));
    tcp.is_removed = Arc::new(move |node| rights.is_out(node));
    // Use the followers' election timeout, because both detect the same silence.
    tcp.silence = Silence { pulse: beat, limit: election_min + election_max };
    tcp.era = memory.era();
    tcp.on_refused = cloned_data_dir::listen(memory.clone(), refused_by, failed, tcp.silence.limit);
    evidence.collect(&mut tcp);
    tcp.advertised = Some(peer_address(config));
    let listen = config.peer_listen;
    let answer_bytes = Sizes::of(config).peer_answers();
    Driver::start(options, async move |handler| {
        let transport = TcpTransport::start(tcp, handler, memory);
        let transport = transport.map_err(|error| NodeError::listen(format!("{listen} (peers)"), error))?;
        transport.raise_answer_limit(answer_bytes);
        if tokio::runtime::Handle::current().metrics().num_workers() < THREADS_FOR_TWO_LANES {
            transport.use_one_append_lane();
        }
        Ok(transport as Arc<dyn PeerTransport>)
    })
    .await
    .inspect(|driver| {
        if let Some(per_peer) = Sizes::of(config).transfers() {
            driver.limit_transfers(per_peer);
        }
    })
}
