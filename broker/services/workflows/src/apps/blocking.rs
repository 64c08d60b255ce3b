//! Reads and compiles apps on a blocking thread, because a large app would delay other tasks.

use tokio::task::JoinError;

/// Unit tests use no thread, because its timing would change the order of tasks in the engine's simulation.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if cfg!(test) { Ok(work()) } else { tokio::task::spawn_blocking(work).await }
}
