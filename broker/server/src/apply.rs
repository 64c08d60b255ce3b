//! `fleetline serve --apply FILE`: applies a hub file before the node reports ready.
//!
//! The node serves its peers and clients meanwhile, so a cluster can form while all its nodes apply the same file. Lines that are
//! written for an earlier release are applied with their old meaning, and health names them until the file is edited.
//!
//! Invariants:
//! 1. On a restart, readiness never waits for a partition that stays unavailable. The file is then applied later.
//! 2. A restarted node keeps running if the hub rejects the file, because the cluster needs its replicas.
//! 3. Nothing is pruned. A node that restarts with an older file would delete what a newer file has created.
//! 4. A start writes only the values that the file has changed, so it undoes no revocation. Health names the other differences.
//! 5. A file that would discard data isn't applied. The node becomes ready with the hub as it is, and health names the amount.

use std::path::PathBuf;
use std::time::Duration;

use fleetline_cli::{ApplyError, ApplyOptions, CliError, LoadedFile, Rest};
use fleetline_config::NodeConfig;
use fleetline_hubfile::summary;
use fleetline_node::{Finding, HealthState, LocalApi, Node};
use tokio::time::{Instant, sleep};

/// How often the node's own state is checked while it starts.
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often a file with notices is checked for an edit.
const EDIT_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The longest time between two comparisons of an unchanged file that has notices.
const COMPARE_INTERVAL_MAX: Duration = Duration::from_secs(300);
/// The differences that a notice names.
const DIFFERENCES_NAMED_MAX: usize = 20;
/// The shortest and the longest pause between two attempts.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(30));
/// How long transient errors may keep a restarted node from being ready.
const UNAVAILABLE_MAX: Duration = Duration::from_secs(60);

/// The hub file of a node that is about to start.
pub struct Startup {
    path: PathBuf,
    data: PathBuf,
    allows_short_keys: bool,
    is_first_start: bool,
    /// The file for the first attempt. Later attempts read it again, because it may have been corrected.
    file: Option<LoadedFile>,
    /// The applied file, while the hub's feature level keeps it from storing the file's digests.
    unrecorded: Option<LoadedFile>,
    /// Whether the last comparison has found outdated lines or differences.
    has_notices: bool,
}

/// Reads and checks the node's hub file, if it has one. Call it before the node joins or creates a cluster.
pub async fn prepare(config: &NodeConfig) -> Result<Option<Startup>, CliError> {
    if config.apply.as_os_str().is_empty() {
        return Ok(None);
    }
    // A pipe could not be read again for a second attempt.
    if !config.apply.is_file() {
        let path = config.apply.display();
        return Err(CliError::Failed(format!(
            "the hub file {path} does not exist, or is not a regular file"
        )));
    }
    let file = LoadedFile::read(&config.apply).await?;
    file.check()?;
    // No cluster needs a development hub, so a rejected file always stops it.
    let is_first_start = config.development || !config.data.join("node.json").exists();
    Ok(Some(Startup {
        path: config.apply.clone(),
        data: config.data.clone(),
        allows_short_keys: config.apply_allow_short_keys,
        is_first_start,
        file: Some(file),
        unrecorded: None,
        has_notices: false,
    }))
}

/// Applies the file, and lets the node report ready. Completes only with an error that must stop the node.
pub fn run(startup: Option<Startup>, node: &Node) -> impl Future<Output = CliError> + use<> {
    let api = node.local_api();
    async move {
        if let Some(startup) = startup
            && let Err(error) = startup.apply(&api).await
        {
            return error;
        }
        std::future::pending().await
    }
}

impl Startup {
    async fn apply(mut self, api: &LocalApi) -> Result<(), CliError> {
        while !api.is_working() {
            sleep(START_POLL_INTERVAL).await;
        }
        retry(self.is_first_start, async || self.attempt(api).await, || api.release_readiness()).await?;
        self.follow(api).await;
        Ok(())
    }

    async fn attempt(&mut self, api: &LocalApi) -> Result<(), ApplyError> {
        let mut file = match self.file.take() {
            Some(file) => file,
            None => LoadedFile::read(&self.path).await?,
        };
        let is_recorded = api.records_digests();
        let (mut rest, options) = (connect(api)?, self.options().at_start());
        let applied = file.apply(&mut rest, &options, |report, warnings| {
            for warning in warnings {
                tracing::warn!("hub file: {warning}");
            }
            tracing::info!(file = %self.path.display(), "hub file: {}", summary(report, false));
        });
        let applied = applied.await;
        match &applied {
            Ok(()) => api.report_hub_file(Vec::new()),
            Err(ApplyError::Unconfirmed(refusal)) => api.report_hub_file(vec![self.unconfirmed(refusal)]),
            Err(_) => {}
        }
        applied?;
        // The file may have replaced the key of the first connection.
        match self.report(api, &mut file).await {
            Ok(differences) if differences.is_empty() => {}
            Ok(differences) => tracing::warn!("hub file: {}", describe_differences(&differences)),
            Err(error) => {
                tracing::warn!("the hub file is applied, and will be compared with the hub later: {error}");
                self.has_notices = true;
            }
        }
        file.wait_for_keys(&self.data.join("client"), |policy, key| api.has_key(policy, key)).await;
        self.unrecorded = (!is_recorded).then_some(file);
        Ok(())
    }

    fn unconfirmed(&self, refusal: &CliError) -> Finding {
        let subject = self.path.display().to_string();
        let what = format!("the hub file is not applied, because {refusal}");
        let todo = format!("edit the file, or confirm the change with `fleetline apply {subject} --yes`");
        Finding { subject, ..Finding::new("hub-file-unconfirmed", HealthState::Degraded, what, todo) }
    }

    fn options(&self) -> ApplyOptions {
        // In a container, the data directory may be the only writable directory.
        ApplyOptions::new(self.data.clone()).allow_short_keys(self.allows_short_keys)
    }

    /// Updates the notices until there are none, so that neither an edit nor `fleetline apply` needs a restart. Also has the hub
    /// record the applied file once the feature level allows that.
    async fn follow(&mut self, api: &LocalApi) {
        let mut checked = None;
        let (mut pause, mut due) = (EDIT_POLL_INTERVAL, Instant::now());
        while self.has_notices || self.unrecorded.is_some() {
            sleep(EDIT_POLL_INTERVAL).await;
            if let Err(error) = self.record(api).await {
                tracing::warn!("the digests of the hub file are not stored yet: {error}");
            }
            let content = tokio::fs::read(&self.path).await.ok();
            if !self.has_notices || (content == checked && Instant::now() < due) {
                continue;
            }
            match self.check_again(api).await {
                Ok(()) => {}
                Err(ApplyError::Rejected(error) | ApplyError::Unconfirmed(error)) => {
                    tracing::warn!("the edited hub file would be rejected: {error}")
                }
                Err(ApplyError::Transient(error)) => {
                    tracing::debug!(%error, "the hub file can't be checked now");
                    continue;
                }
            }
            // A comparison reads every entry of the file, and wakes every partition.
            (checked, due) = (content, Instant::now() + pause);
            pause = (pause * 2).min(COMPARE_INTERVAL_MAX);
        }
    }

    async fn record(&mut self, api: &LocalApi) -> Result<(), ApplyError> {
        let options = self.options().record_start();
        if let Some(file) = self.unrecorded.as_mut().filter(|_| api.records_digests()) {
            file.apply(&mut connect(api)?, &options, |_, _| {}).await?;
            tracing::info!("hub file: its digests are stored");
            self.unrecorded = None;
        }
        Ok(())
    }

    async fn check_again(&mut self, api: &LocalApi) -> Result<(), ApplyError> {
        let mut file = LoadedFile::read(&self.path).await?;
        self.report(api, &mut file).await.map(drop)
    }

    /// Compares the file with the hub, and replaces the notices. Returns the differences.
    async fn report(&mut self, api: &LocalApi, file: &mut LoadedFile) -> Result<Vec<String>, ApplyError> {
        let differences = file.differences(&mut connect(api)?, &self.options()).await?;
        // A file in JSON or in flow style can have several edits in one line.
        let lines = file.outdated().chunk_by(|a, b| a.file == b.file && a.line == b.line);
        let outdated = lines.map(|edits| {
            let subject = format!("{}:{}", edits[0].file, edits[0].line);
            let what = format!("{subject} of the hub file is written for an earlier release");
            let todo = edits.iter().map(|found| found.edit.as_str()).collect::<Vec<_>>().join("; ");
            Finding { subject, ..Finding::new("hub-file-outdated", HealthState::Notice, what, todo) }
        });
        let mut notices: Vec<Finding> = outdated.collect();
        if !differences.is_empty() {
            let subject = self.path.display().to_string();
            let todo = format!(
                "edit the file to match the hub, or run `fleetline apply {subject}`, which also brings back the file's revoked \
                 credentials"
            );
            let what = describe_differences(&differences);
            notices.push(Finding {
                subject,
                ..Finding::new("hub-file-differs", HealthState::Notice, what, todo)
            });
        }
        self.has_notices = !notices.is_empty();
        api.report_hub_file(notices);
        Ok(differences)
    }
}

fn describe_differences(paths: &[String]) -> String {
    let (named, more) = paths.split_at(paths.len().min(DIFFERENCES_NAMED_MAX));
    let more = if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
    format!("the hub differs from its hub file in {}{more}", named.join(", "))
}

/// A client of this node with the owner's policy.
fn connect(api: &LocalApi) -> Result<Rest, ApplyError> {
    let no_policy = || ApplyError::Transient(CliError::Failed("the hub has no policies yet".to_owned()));
    let owner = api.owner_connection_string().ok_or_else(no_policy)?;
    let api = api.clone();
    Ok(Rest::in_process(&owner, move || api.connect())?)
}

/// Repeats `attempt` until it succeeds, and calls `release` when the node may report ready.
async fn retry(
    is_first_start: bool,
    mut attempt: impl AsyncFnMut() -> Result<(), ApplyError>,
    release: impl Fn(),
) -> Result<(), CliError> {
    let mut last_answer = Instant::now();
    let mut pause = RETRY_BACKOFF.0;
    while let Err(error) = attempt().await {
        match error {
            ApplyError::Rejected(error) if is_first_start => return Err(error),
            ApplyError::Rejected(error) => {
                tracing::error!("the hub file was rejected, and will be read again: {error}");
                last_answer = Instant::now();
                pause = pause.max(Duration::from_secs(2));
            }
            ApplyError::Unconfirmed(error) => {
                tracing::error!("the hub file is not applied, and will be read again: {error}");
                release();
                pause = pause.max(Duration::from_secs(2));
            }
            ApplyError::Transient(error) if last_answer.elapsed() < UNAVAILABLE_MAX => {
                tracing::info!("the hub file is not applied yet, and will be retried: {error}");
            }
            ApplyError::Transient(error) => {
                tracing::warn!("the hub file is still not applied, and will be retried: {error}");
                if !is_first_start {
                    release();
                }
            }
        }
        sleep(pause).await;
        pause = (pause * 2).min(RETRY_BACKOFF.1);
    }
    release();
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, OnceCell};

    use super::*;

    /// Fails 20 attempts. Returns the attempt after which the node was ready, or `None` if it has stopped.
    async fn ready_after(is_first_start: bool, error: fn(CliError) -> ApplyError) -> Option<u32> {
        let attempts = Cell::new(0);
        let ready = OnceCell::new();
        let attempt = async || {
            attempts.set(attempts.get() + 1);
            if attempts.get() > 20 { Ok(()) } else { Err(error(CliError::Failed("no".to_owned()))) }
        };
        let result = retry(is_first_start, attempt, || _ = ready.set(attempts.get())).await;
        assert_eq!(attempts.get(), if result.is_ok() { 21 } else { 1 });
        ready.into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_restart_with_an_unavailable_hub_is_ready_early() {
        assert_eq!(ready_after(true, ApplyError::Rejected).await, None);
        assert_eq!(ready_after(false, ApplyError::Rejected).await, Some(21));
        for is_first_start in [true, false] {
            assert_eq!(ready_after(is_first_start, ApplyError::Unconfirmed).await, Some(1));
        }
        assert_eq!(ready_after(true, ApplyError::Transient).await, Some(21));
        assert_eq!(ready_after(false, ApplyError::Transient).await, Some(11));
    }
}
