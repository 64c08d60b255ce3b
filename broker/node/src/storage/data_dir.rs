//! The data directory of a node.
//!
//! ```text
//! <data>/
//!   node.json        the node's identity and the addresses of its peers
//!   life.json        the number of starts and other facts about this directory (`incarnation.rs`)
//!   lives.json       the newest known start of each peer, from releases 0.2.0 and 0.3.0
//!   addresses.json   the IP address at which each peer was last reached (`membership/peer_addresses.rs`)
//!   probation.json   exists until a new hub is used, or a restored hub is resumed (`probation.rs`)
//!   disk-id          a random id of this directory, created at the first start
//!   reset-secret     the secret for QUIC stateless reset tokens
//!   data-key*        with a data key: the directory's secret, encrypted with that key (`data_key.rs`)
//!   log/             the segment log, its lock and its durable mark
//!   state/           RocksDB
//!   state.damaged-N/ a damaged state store that was moved aside (`storage/damaged_state.rs`)
//!   spare-state/     a second copy of the state store, while a group has no other replica (`spare_state.rs`)
//!   snapshots/       <group>.snap, and incoming snapshots
//!   certs/           the CA, and this node's certificate and key
//!   client/          files for local clients: endpoints, authority.pem, client.pem, client.key, hub-authority.pem and
//!                    hub.json (ports, connection strings). With a data key this is a link to a directory in memory.
//!   objects/         files that devices upload
//!   audit/           the audit log
//!   history/         the index of records by device and topic, which can be deleted at any time
//!   removed/         the data of a removed node that had this directory (`membership/removed_node.rs`)
//!   restore/         exists only during an unfinished restore (`restore_dir.rs`)
//! ```
//!
//! The small files are written atomically: to a temporary file that is synced and renamed, followed by a sync of the
//! directory.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use fleetline_config::NodeConfig;
use fleetline_env::Entropy;
use fleetline_env::real::RealEntropy;
use fleetline_pki::CertFolder;
use fleetline_seal::Sealer;
use fleetline_types::NodeId;
use serde::{Deserialize, Serialize};

use crate::error::NodeError;
use crate::storage::data_key;
use crate::storage::files::{FOLDERS, RESET_SECRET, write_atomically};

/// A node's identity, stored in `node.json`. The ids never change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The version of the file format. This release writes and reads 1.
    pub format: u32,
    /// The cluster's id.
    pub cluster: String,
    /// The node's id.
    pub node: u64,
    /// How many partitions the hub has.
    pub partitions: u32,
    /// The members' addresses when this was written. They are used to find the control group at the start.
    #[serde(default)]
    pub peers: BTreeMap<u64, String>,
}

impl Identity {
    /// The node's id.
    pub fn node_id(&self) -> NodeId {
        NodeId(self.node)
    }
}

/// The ports of this node's listeners. `None` if a listener is disabled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FrontPorts {
    /// MQTT over TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) mqtt: Option<u16>,
    /// MQTT without TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) mqtt_plain: Option<u16>,
    /// HTTPS, and MQTT over WebSocket.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) https: Option<u16>,
    /// HTTP, and MQTT over WebSocket, without TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) http_plain: Option<u16>,
    /// AMQP over TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) amqp: Option<u16>,
    /// AMQP without TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) amqp_plain: Option<u16>,
    /// Kafka over TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) kafka: Option<u16>,
    /// Kafka without TLS.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) kafka_plain: Option<u16>,
}

impl FrontPorts {
    /// The ports that clients are told, according to the option `public_ports`.
    pub(crate) fn public(self, config: &NodeConfig) -> FrontPorts {
        let public = |name, port: Option<u16>| port.map(|port| config.public_port(name).unwrap_or(port));
        FrontPorts {
            mqtt: public("mqtt", self.mqtt),
            mqtt_plain: public("mqtt_plain", self.mqtt_plain),
            https: public("https", self.https),
            http_plain: public("http_plain", self.http_plain),
            amqp: public("amqp", self.amqp),
            amqp_plain: public("amqp_plain", self.amqp_plain),
            kafka: public("kafka", self.kafka),
            kafka_plain: public("kafka_plain", self.kafka_plain),
        }
    }
}

/// The data directory.
#[derive(Clone, Debug)]
pub struct DataDir {
    root: PathBuf,
    disk_id: String,
    /// Set if the directory has a data key.
    sealer: Option<Arc<Sealer>>,
}

impl DataDir {
    /// Opens or creates a directory that has no data key.
    ///
    /// # Errors
    /// If it can't be created or read, or has a data key. The message names the path.
    pub fn open(root: &Path, entropy: &dyn Entropy) -> Result<DataDir, NodeError> {
        data_key::refuse_sealed(root)?;
        DataDir::open_sealed(root, entropy, None)
    }

    /// Opens or creates the configured directory, with its data key if it has one.
    ///
    /// # Errors
    /// If it can't be created or read, if the data key is unavailable or wrong, or if a restore is unfinished. Nothing is
    /// changed then.
    pub(crate) fn open_with(config: &NodeConfig) -> Result<DataDir, NodeError> {
        crate::storage::ownership::refuse_inaccessible(&config.data)?;
        crate::storage::restore_dir::refuse_unfinished(&config.data)?;
        DataDir::open_for_restore(config)
    }

    /// [`DataDir::open_with`] for the restore that is filling the directory.
    pub(crate) fn open_for_restore(config: &NodeConfig) -> Result<DataDir, NodeError> {
        let sealer = data_key::open(config)?;
        if sealer.is_some() {
            data_key::link_client_dir(&config.data, &config.client_folder)?;
        }
        let data = DataDir::open_sealed(&config.data, &RealEntropy, sealer)?;
        let sealed = data.certs().seal_stored();
        sealed.map_err(|error| NodeError::Certificates(error.to_string()))?;
        Ok(data)
    }

    fn open_sealed(
        root: &Path,
        entropy: &dyn Entropy,
        sealer: Option<Arc<Sealer>>,
    ) -> Result<DataDir, NodeError> {
        // Below `/tmp` the workers of a running node rely on a closed directory, so a second process must not open it.
        let is_closed = fleetline_workers::shared_temp_directory_of(root).is_some()
            && root.metadata().is_ok_and(|found| found.permissions().mode() & 0o777 == 0o700);
        for (dir, mode) in [("", if is_closed { 0o700 } else { 0o711 })].into_iter().chain(FOLDERS) {
            let path = root.join(dir);
            // The platform chooses the mode of a volume. All secrets are in subdirectories or in files that others can't read.
            let keeps_mode = dir.is_empty() && crate::storage::ownership::is_provided_volume(root);
            std::fs::create_dir_all(&path)
                .and_then(|()| if keeps_mode { Ok(()) } else { restrict(&path, mode) })
                .map_err(|error| NodeError::data(&path, error))?;
        }
        let path = root.join("disk-id");
        let disk_id = match std::fs::read_to_string(&path) {
            Ok(text) => text.trim().to_owned(),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                let id = format!("{:016x}{:016x}", entropy.next_u64(), entropy.next_u64());
                write_atomically(&path, id.as_bytes(), 0o644)?;
                id
            }
            Err(error) => return Err(NodeError::data(&path, error)),
        };
        Ok(DataDir { root: root.to_owned(), disk_id, sealer })
    }

    /// Encrypts secrets. `None` without a data key.
    pub(crate) fn sealer(&self) -> Option<&Arc<Sealer>> {
        self.sealer.as_ref()
    }

    /// The directory of certificates.
    pub(crate) fn certs(&self) -> CertFolder {
        CertFolder::new(self.path("certs"), self.sealer.clone())
    }

    /// The random id of this directory.
    pub fn disk_id(&self) -> &str {
        &self.disk_id
    }

    /// When the directory was created, in milliseconds since 1970, or 0 if that is unknown.
    pub fn made_ms(&self) -> u64 {
        let made = std::fs::metadata(self.path("disk-id")).and_then(|found| found.modified());
        let since = made.ok().and_then(|made| made.duration_since(std::time::UNIX_EPOCH).ok());
        since.map_or(0, |since| since.as_millis() as u64)
    }

    /// A path in the directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    /// The secret for QUIC stateless reset tokens. It is created on first use.
    ///
    /// # Errors
    /// When it can't be read or written.
    pub fn reset_secret(&self, entropy: &dyn Entropy) -> Result<[u8; 32], NodeError> {
        let path = self.path(RESET_SECRET);
        let name = RESET_SECRET.as_bytes();
        let write = |secret: &[u8; 32]| match &self.sealer {
            Some(sealer) => write_atomically(&path, &sealer.seal(name, &[secret]), 0o600),
            None => write_atomically(&path, secret, 0o600),
        };
        let found = match std::fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                let mut secret = [0; 32];
                entropy.fill(&mut secret);
                write(&secret)?;
                return Ok(secret);
            }
            Err(error) => return Err(NodeError::data(&path, error)),
        };
        let wrong = |_| NodeError::data(&path, "isn't 32 bytes long, remove it");
        if let Some(opened) = self.sealer.as_ref().and_then(|sealer| sealer.open(name, &found)) {
            return opened[..].try_into().map_err(wrong);
        }
        let secret: [u8; 32] = found.as_slice().try_into().map_err(wrong)?;
        if self.sealer.is_some() {
            // It was written before the directory had a data key.
            write(&secret)?;
        }
        Ok(secret)
    }

    /// Reads a small JSON file. `None` if it doesn't exist.
    ///
    /// # Errors
    /// If the file can't be read or parsed.
    pub(crate) fn read_json<T: serde::de::DeserializeOwned>(
        &self,
        name: &str,
    ) -> Result<Option<T>, NodeError> {
        let path = self.path(name);
        match std::fs::read(&path) {
            Ok(text) => {
                serde_json::from_slice(&text).map(Some).map_err(|error| NodeError::data(&path, error))
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(NodeError::data(&path, error)),
        }
    }

    /// Writes a small JSON file atomically.
    ///
    /// # Errors
    /// When it can't be written.
    pub(crate) fn write_json(&self, name: &str, value: &impl Serialize) -> Result<(), NodeError> {
        let path = self.path(name);
        let text = serde_json::to_vec_pretty(value).map_err(|error| NodeError::data(&path, error))?;
        write_atomically(&path, &text, 0o644)
    }

    /// Whether the log has its durable mark. If so, the mark is synced to disk.
    ///
    /// # Errors
    /// When it can't be read or synced.
    pub(crate) fn is_log_marked(&self) -> Result<bool, NodeError> {
        let path = self.path("log/high_water");
        let synced = || -> std::io::Result<bool> {
            let file = std::fs::File::open(&path)?;
            file.sync_all()?;
            std::fs::File::open(self.path("log"))?.sync_all()?;
            Ok(file.metadata()?.len() > 0)
        };
        match synced() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
            marked => marked.map_err(|error| NodeError::data(&path, error)),
        }
    }

    /// Whether the directory that the options name belongs to a cluster.
    ///
    /// # Errors
    /// When it can't be used.
    pub fn is_member(config: &NodeConfig) -> Result<bool, NodeError> {
        Ok(DataDir::open_with(config)?.identity()?.is_some())
    }

    /// The node's identity. `None` until the node has created or joined a cluster.
    ///
    /// # Errors
    /// If the file can't be read or parsed.
    pub fn identity(&self) -> Result<Option<Identity>, NodeError> {
        let Some(identity) = self.read_json::<Identity>("node.json")? else { return Ok(None) };
        match identity.format {
            1 => Ok(Some(identity)),
            format => Err(NodeError::data(
                &self.path("node.json"),
                format!("format {format} is from a later release, upgrade this node"),
            )),
        }
    }

    /// Writes the node's identity.
    ///
    /// # Errors
    /// When it can't be written.
    pub fn write_identity(&self, identity: &Identity) -> Result<(), NodeError> {
        self.write_json("node.json", identity)
    }
}

/// Sets a directory's permissions. If that fails, as on a volume of another user, the directory is used as it is.
fn restrict(folder: &Path, mode: u32) -> std::io::Result<()> {
    let found = std::fs::metadata(folder)?.permissions().mode() & 0o777;
    if found == mode {
        return Ok(());
    }
    if let Err(error) = std::fs::set_permissions(folder, std::fs::Permissions::from_mode(mode))
        && found & !mode != 0
    {
        let mode = format!("{found:03o}");
        tracing::warn!(folder = %folder.display(), mode, %error, "other users of this machine may be able to read this directory");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use fleetline_env::memory::SeededEntropy;

    use super::*;

    /// The directory keeps its id and its identity. A later format is rejected.
    #[test]
    fn identity_survives() {
        let dir = tempfile::tempdir().unwrap();
        let first = DataDir::open(dir.path(), &SeededEntropy::new(1)).unwrap();
        let again = DataDir::open(dir.path(), &SeededEntropy::new(2)).unwrap();
        assert_eq!(first.disk_id(), again.disk_id());
        assert_eq!(again.identity().unwrap(), None);
        let identity =
            Identity { format: 1, cluster: "c".into(), node: 3, partitions: 4, peers: BTreeMap::new() };
        first.write_identity(&identity).unwrap();
        assert_eq!(again.identity().unwrap(), Some(identity.clone()));
        first.write_identity(&Identity { format: 2, ..identity }).unwrap();
        assert!(again.identity().is_err());
    }

    /// Other users of the machine, including the user of function apps, can't read rows, records, keys or files. This also
    /// holds for a directory from an older release.
    #[test]
    fn others_see_nothing() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("state")).unwrap();
        let open = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(dir.path(), open.clone()).unwrap();
        std::fs::set_permissions(dir.path().join("state"), open).unwrap();
        DataDir::open(dir.path(), &SeededEntropy::new(1)).unwrap();
        let mode =
            |name: &str| std::fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777;
        assert_eq!([mode(""), mode("functions")], [0o711, 0o711]);
        for name in ["log", "state", "snapshots", "certs", "client", "objects", "audit"] {
            assert_eq!(mode(name), 0o700, "{name}");
        }
    }

    #[test]
    fn a_closed_directory_below_tmp_stays_closed() {
        let dir = tempfile::tempdir_in("/tmp").unwrap();
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o700)).unwrap();
        DataDir::open(dir.path(), &SeededEntropy::new(1)).unwrap();
        assert_eq!(dir.path().metadata().unwrap().permissions().mode() & 0o777, 0o700);
    }

    /// A volume that belongs to another user is used with the modes that it has.
    #[test]
    fn modes_that_cannot_be_set() {
        restrict(Path::new("/proc/self"), 0o700).unwrap();
        assert!(restrict(Path::new("/proc/self/nothing"), 0o700).is_err());
    }
}
