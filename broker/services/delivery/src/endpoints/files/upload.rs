//! Encodes one file and sends it to the storage. A large file goes in parts, so it is never in memory as a whole.

use bytes::Bytes;
use fleetline_backup::Store;
use fleetline_routes::Output;
use object_store::buffered::BufWriter;
use object_store::{Attribute, Attributes};
use tokio::io::AsyncWriteExt;

use super::encoding::{Encoder, encoder};
use super::storage::describe;
use super::{FileEndpoint, Plan};

const PART_BYTES: usize = 8 << 20;

/// A file that is being written. Readers don't see it before [`Upload::finish`].
pub(super) struct Upload {
    /// `None` while another thread encodes, and after the encoder has failed.
    encoder: Option<Box<dyn Encoder>>,
    writer: BufWriter,
    messages: u64,
    bytes: u64,
}

impl Upload {
    pub(super) fn new(
        endpoint: &FileEndpoint,
        store: Store,
        plan: &Plan,
        selected: Vec<String>,
    ) -> Result<Upload, String> {
        let path = endpoint.storage.path(&plan.name)?;
        let mut writer = BufWriter::with_capacity(store, path, PART_BYTES).with_max_concurrency(1);
        if endpoint.storage.has_metadata() {
            let mut metadata = Attributes::new();
            metadata.insert(Attribute::Metadata("firstoffset".into()), plan.first.to_string().into());
            metadata.insert(Attribute::Metadata("nextoffset".into()), plan.next.to_string().into());
            writer = writer.with_attributes(metadata);
        }
        let encoder = encoder(&endpoint.setting, selected).map_err(|error| error.to_string())?;
        Ok(Upload { encoder: Some(encoder), writer, messages: 0, bytes: 0 })
    }

    pub(super) async fn append(&mut self, outputs: Vec<Output>) -> Result<(), String> {
        if outputs.is_empty() {
            return Ok(());
        }
        self.messages += outputs.len() as u64;
        self.encode(move |encoder| encoder.append(&outputs)).await
    }

    /// Completes the file, and returns the number of its messages and bytes. Without a message there is no file.
    pub(super) async fn finish(mut self) -> Result<(u64, u64), String> {
        if self.messages == 0 {
            return Ok((0, 0));
        }
        if let Err(reason) = self.encode(|encoder| encoder.finish()).await {
            self.abort().await;
            return Err(reason);
        }
        self.writer.shutdown().await.map_err(|error| describe(&error))?;
        Ok((self.messages, self.bytes))
    }

    /// Deletes the parts that were sent.
    pub(super) async fn abort(mut self) {
        if let Err(error) = self.writer.abort().await {
            tracing::debug!(error = describe(&error), "the parts of an unfinished file were not deleted");
        }
    }

    /// Runs a step of the encoder on another thread, because compression takes milliseconds, and sends its bytes.
    async fn encode(
        &mut self,
        step: impl FnOnce(&mut dyn Encoder) -> std::io::Result<Vec<u8>> + Send + 'static,
    ) -> Result<(), String> {
        let mut encoder = self.encoder.take().ok_or("the file's encoder has failed")?;
        let work = tokio::task::spawn_blocking(move || step(encoder.as_mut()).map(|bytes| (encoder, bytes)));
        let encoded = work.await.map_err(|error| error.to_string())?;
        let (encoder, bytes) = encoded.map_err(|error| format!("cannot encode the file: {error}"))?;
        self.encoder = Some(encoder);
        self.bytes += bytes.len() as u64;
        if !bytes.is_empty() {
            self.writer.put(Bytes::from(bytes)).await.map_err(|error| describe(&error))?;
        }
        Ok(())
    }
}
