//! The names of all bugs that can be planted in production code. Each bug is one line with its name. The simulation
//! must find every bug, which shows that its checks are effective.
//!
//! Each `mutant("…")` call in the code needs its name here, and a test compares them. `zoo/seeds.txt` has a seed that
//! finds each bug. After you add a bug, record its seed with `make mutation-tests ARGS=--record`.

mod seeds;

pub use seeds::RecordedSeeds;

/// The names of all planted bugs. Each name describes the faulty behavior.
pub fn mutants() -> impl Iterator<Item = &'static str> {
    MUTANTS.iter().chain(OF_TOPICS).chain(OF_FLEET_STATE).chain(OF_FLEET_SERVICES).chain(OF_ROUTES).copied()
}

const MUTANTS: &[&str] = &[
    // The log.
    "truncated entries stay in the cache",
    "checksums of the log aren't compared",
    "the durable mark is never written",
    "a replica that is removed forgets its vote",
    "a replica that was removed trusts itself when it comes back",
    "a new segment forgets the votes",
    "a log that is shorter than its mark is trusted",
    "a segment goes although some of its entries are needed",
    "the log is written and not synced",
    "the name of a new segment isn't synced",
    "an emptied folder counts as never used",
    "an old copy of a folder is trusted",
    "a start trusts frames that only the page cache has",
    "an unreadable block stops the start",
    "a single node discards the entries before damage",
    "a checkpoint forgets that a replica is distrusted",
    // Snapshots.
    "rows of before stay when a snapshot is installed",
    "an installed snapshot isn't flushed",
    "a snapshot comes without the producers",
    "a staged snapshot is trusted after a failed sync",
    "a snapshot is cut before its rows are flushed",
    "snapshots count on the same free space",
    "a snapshot is installed without room for it",
    "retention ignores holds on the log",
    "a hold on the log fills the disk",
    // Consensus on log and state.
    "a leader goes on in its term after a restart",
    "a read doesn't wait until what it must see is applied",
    "answers from before a read confirm it",
    "a vote counts before it is on disk",
    "entries are acknowledged before they are on disk",
    "a truncation leaves one entry too many",
    "the rows of a snapshot are later than it says",
    "a change of members isn't kept with the state",
    "a round is written without saying how far it goes",
    "a round is dropped when the state store stalls",
    "entries are applied before they are on disk here",
    "the machine goes on as before when a snapshot is installed",
    "a damaged state is opened as empty",
    "a silent leader is never replaced",
    "a lost tail costs an only voter its earlier entries",
    // Between nodes.
    "a replica votes again before it is refilled",
    "a replica that has forgotten votes",
    "a follower says yes to what it can't take",
    "a copy is judged by its number of starts",
    // Streams and consumer groups.
    "records may be committed again",
    "time may go back in the stream",
    "a lower epoch may claim",
    "an owner that was replaced may store checkpoints",
    "a checkpoint may go back",
    "a checkpoint isn't written",
    "new owners get the epoch of the last ones",
    "a partition is given away before its owner has let go",
    "a batch that comes again is stored again",
    "the index row of the first record is swept",
    "a start forgets the producers",
    // Partitions.
    "a new leader counts silence from before it led",
    "a refused commit changes devices all the same",
    "any replica answers as if it led",
    "an unknown outcome is called not done",
    "readers pass over what is damaged",
    "the log goes before the state that came of it is flushed",
    "retention goes by the leader's wall clock",
    "a quiet partition keeps its log",
    "a clock that jumps is believed at once",
    "a corrected clock is followed only gradually",
    "readers wait forever for a lost record",
    // Devices.
    "changes of one entry share their number",
    "conditions aren't looked at",
    "changes of the same round aren't seen",
    "a disabled device may connect",
    "an old session may act",
    "a command that has ended stays in its queue",
    "a command is given to two at a time",
    "a lock is good after its time",
    "deliveries aren't counted",
    "events may leave the outbox twice",
    "feedback tells of success whatever became of the command",
    "batches aren't looked into for fenced devices",
    "a disabled device isn't fenced",
    "a takeover doesn't fence the last connection",
    "a will is sent although its device said good-bye",
    "a change doesn't raise the twin's version",
    "an event that fits no record stops the partition",
    // Backups.
    "a restored stream gives its offsets again",
    "who lost its rights after a backup has them again",
    // Recoveries.
    "a recovery ignores a snapshot that is being installed",
    "a recovery refuses the batches after a damaged batch",
    "a repeated recovery purges an entry that it hasn't applied",
    // Operators.
    "a living node may be given up",
    "a node may be given up although a majority needs it",
];

/// The bugs that show only when a state store stalls.
pub(crate) const OF_STATE_STALLS: &[&str] = &["a round is dropped when the state store stalls"];

/// The bugs in the replicated state of fleet management.
pub(crate) const OF_FLEET_STATE: &[&str] = &[
    "an index row outlives its value",
    "an incomplete index is used",
    "a removed assignment stays in the counts",
    "a guarded bulk ignores its guard",
];

/// The bugs in the services of fleet management.
pub(crate) const OF_FLEET_SERVICES: &[&str] = &[
    "a cancelled job goes on",
    "a removed configuration leaves its properties",
    "registration enables a disabled device",
    "silent devices aren't counted",
    "a rollout goes on after a restore",
];

/// The bugs in routing and in Kafka's consumer groups.
pub(crate) const OF_ROUTES: &[&str] = &[
    "a route's checkpoint passes an undelivered message",
    "a refused guard appends anyway",
    "a refused message isn't parked",
    "a position of an earlier generation is believed",
    "a restored position keeps its old offset",
    "an old Kafka generation may commit",
];

/// The bugs in MQTT topics.
pub(crate) const OF_TOPICS: &[&str] = &[
    "a late message changes what a later connection has retained",
    "a message of QoS 2 that comes again is stored again",
    "a subscription begins one message too late",
    "a full mailbox goes on one message too late",
    "who was behind comes back one message too late",
    "a will is sent although its client is back",
    "a will that can't be published is forgotten",
    "an old connection goes on writing its session",
    "a connection that ended unheard keeps its session",
    "a connection outlives its will",
    "a packet id is free before its message is released",
    "a message leaves before its packet id is written down",
    "who comes back gets no more of what topics retain",
    "retained messages are given that were replaced meanwhile",
    "one topic of a share is with two members",
    "a slow member stops its whole share",
    "a share's next giver forgets its parked topics",
    "what a member leaves behind is lost",
    "a share begins anew with its next giver",
    "a member gets a message of QoS 2 before its share has that written down",
    "a member forgets a message of QoS 2 before its share has it as done",
    "a session forgets what a share has given it",
    "a restored reader stays beyond the end of its partition",
    "a restored reader keeps its old offset",
    "messages of different QoS don't wait for each other",
    "a message that isn't stored overtakes stored ones",
    "a message that isn't stored doesn't wait for stored ones",
    "a routed QoS 0 message bypasses the log",
];

/// The bugs in MQTT topics that need a hub of one node.
pub(crate) const OF_ONE_NODE: &[&str] = &["a message that isn't stored doesn't wait for stored ones"];

/// The bugs of MQTT topics that show only when the queue of a shared subscription is full.
pub(crate) const OF_FULL_SHARE: &[&str] = &["a slow member stops its whole share"];
