//! The calls with which a node uses the files and blocks in another node's store.
//!
//! The calls keep no state, and a reader holds one piece in memory. Each piece names the ETag that its reader expects, so a
//! download never mixes two versions of a file. `directory` decides which node to call.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use fleetline_hub::cluster::Cluster;
use fleetline_hub::stream::HubError;
use fleetline_runtime::Codec;
use fleetline_runtime::rpc::{Method, ServiceId};
use fleetline_types::NodeId;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use object_store::GetOptions;
use serde::{Deserialize, Serialize};

use super::errors::StorageError;
use super::properties::Properties;
use super::{Found, ObjectFront, block, file};

/// The bytes of one call. Other calls between the two nodes wait behind them.
const PIECE_BYTES: u64 = 512 << 10;
const PIECE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the ID of the called node's store.
pub(super) const STORE_ID: Method<(), String> = Method::new(ServiceId::UPLOADS, 1, Codec::EMPTY, Codec::TEXT);
/// Describes the called node's copy of a file.
pub(super) const DESCRIBE: Method<String, Description> =
    Method::new(ServiceId::UPLOADS, 2, Codec::TEXT, Codec::json());
/// Reads a piece of a file or a block.
pub(super) const READ: Method<Piece, Bytes> = Method::new(ServiceId::UPLOADS, 3, Codec::json(), Codec::RAW);
/// Deletes a file whose newest content the called node has, unless it lacks the given ETag. Returns whether it existed.
pub(super) const DELETE: Method<(String, Option<String>), bool> =
    Method::new(ServiceId::UPLOADS, 4, Codec::json(), Codec::json());
/// Removes the called node's copy of a file, if the newest content is in another store.
pub(super) const DROP_REPLACED: Method<String, ()> =
    Method::new(ServiceId::UPLOADS, 5, Codec::TEXT, Codec::EMPTY);
/// Removes the called node's blocks of a file, if no block of that file is in use.
pub(super) const DROP_BLOCKS: Method<String, ()> =
    Method::new(ServiceId::UPLOADS, 6, Codec::TEXT, Codec::EMPTY);

/// A node's description of a file.
#[derive(Serialize, Deserialize)]
pub(super) struct Description {
    /// The ID of the node's store.
    pub(super) store: String,
    /// The copy in that store.
    pub(super) file: Option<(Found, Properties)>,
}

/// A range of a file, or of one of its blocks.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Piece {
    pub(super) blob: String,
    pub(super) block: Option<Vec<u8>>,
    pub(super) etag: String,
    pub(super) start: u64,
    pub(super) end: u64,
}

/// Reads a range of any size from a node.
pub(super) fn read(
    cluster: Arc<dyn Cluster>,
    node: NodeId,
    whole: Piece,
) -> BoxStream<'static, Result<Bytes, StorageError>> {
    let starts = (whole.start..whole.end).step_by(PIECE_BYTES as usize);
    let read_piece = move |start: u64| {
        let cluster = cluster.clone();
        let piece = Piece { start, end: whole.end.min(start + PIECE_BYTES), ..whole.clone() };
        async move {
            let bytes = READ.call(&*cluster, node, &piece, PIECE_TIMEOUT).await;
            bytes.map_err(|error| node_failed(node, &error))
        }
    };
    stream::iter(starts).then(read_piece).boxed()
}

/// Answers [`READ`].
pub(super) async fn read_here(objects: &ObjectFront, piece: Piece) -> Result<Bytes, StorageError> {
    let location = match &piece.block {
        Some(id) => block(&piece.blob, id),
        None => file(&piece.blob),
    };
    let range = piece.start..piece.end.min(piece.start.saturating_add(PIECE_BYTES));
    let options = GetOptions { range: Some(range.into()), ..GetOptions::default() };
    let result = objects.get(&location, options).await?;
    if Found::from(&result.meta).etag != piece.etag {
        return Err(StorageError::unavailable("the file was replaced while it was read"));
    }
    Ok(result.bytes().await?)
}

/// The error of a request that depends on a node that has failed.
pub(super) fn node_failed(node: NodeId, error: &HubError) -> StorageError {
    StorageError::unavailable(format!(
        "node {} is needed for this file, because the option `objects` names no shared store: {error}",
        node.0
    ))
}
