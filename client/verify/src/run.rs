//! The course of a run: check the access, create the objects, run the workload, read everything to its end, and clean up.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fleetline_types::utc::format_time;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::access::{Access, REQUEST_TIMEOUT, Target};
use crate::checks::Checks;
use crate::error::VerifyError;
use crate::event::{DEVICES, Event, FORMAT, Header, TWINS, VERSION};
use crate::history::FILE_NAME;
use crate::journal::Journal;
use crate::name::RunName;
use crate::outcome::Outcome;
use crate::workload::{self, Context, Start};
use crate::{leftovers, objects};

/// How often the checks are asked whether the verdict is certain.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// How to run.
pub struct Options {
    /// How long the senders run.
    pub duration: Duration,
    /// How long the final reads may take after that.
    pub final_timeout: Duration,
    /// Records per second, at least 1. Above 100, devices and twins get faster too.
    pub rate: u32,
    /// Whether to use devices and twins.
    pub devices: bool,
    /// The directory for the history and the reports. Default: the run's name.
    pub directory: Option<PathBuf>,
}

/// Runs the workload, and writes `history.jsonl`, `summary.json` and `report.html`.
///
/// `stops` counts the user's requests to stop. The first ends the senders, the second the final reads, and the third the
/// cleanup. `progress` gets lines for the user.
///
/// # Errors
/// If the workload can't start. The objects that were created by then are removed.
pub async fn run(
    target: Target,
    options: &Options,
    stops: watch::Receiver<u32>,
    progress: &dyn Fn(&str),
) -> Result<Outcome, VerifyError> {
    let name = RunName::generate();
    let directory = options.directory.clone().unwrap_or_else(|| name.to_string().into());
    if directory.join(FILE_NAME).exists() {
        return Err(VerifyError::file(
            &directory,
            "this directory has the history of another run; choose a new directory",
        ));
    }
    let run = Run { name, options, directory, stops, progress };
    let access = Arc::new(run.unless_stopped(1, run.prepare(target)).await.ok_or_else(interrupted)??);
    let _alive = leftovers::lock(name);
    let outcome = run.verify(&access).await;
    progress("removing the run's objects");
    let removal = run.unless_stopped(3, objects::remove(&access, name, options.devices)).await;
    match removal
        .map_or_else(|| Err("interrupted".to_owned()), |result| result.map_err(|error| error.to_string()))
    {
        Ok(()) => {
            leftovers::forget(name);
            progress("removed the run's objects");
        }
        Err(cause) => progress(&format!(
            "warning: the objects named {name}* were not removed ({cause}); a later run removes them"
        )),
    }
    outcome
}

fn interrupted() -> VerifyError {
    VerifyError::setup("start the workload", "interrupted")
}

struct Run<'a> {
    name: RunName,
    options: &'a Options,
    directory: PathBuf,
    stops: watch::Receiver<u32>,
    progress: &'a dyn Fn(&str),
}

impl Run<'_> {
    /// The result of a step, or `None` once the user has asked `count` times to stop.
    async fn unless_stopped<T>(&self, count: u32, step: impl Future<Output = T>) -> Option<T> {
        let mut stops = self.stops.clone();
        tokio::select! {
            biased;
            Ok(_) = stops.wait_for(|stops| *stops >= count) => None,
            result = step => Some(result),
        }
    }

    /// The steps that create nothing in the hub.
    async fn prepare(&self, target: Target) -> Result<Access, VerifyError> {
        let (name, devices, progress) = (self.name, self.options.devices, self.progress);
        let access = Access::probe(target, devices, progress).await?;
        access.check_permissions(name, devices).await?;
        std::fs::create_dir_all(&self.directory)
            .map_err(|error| VerifyError::file(&self.directory, error))?;
        leftovers::remove(&access, progress).await;
        progress(&format!(
            "creating the stream {name}, through HTTPS at {}",
            access.rest.addresses.join(", ")
        ));
        if devices {
            progress(&format!(
                "creating {} devices named {name}-*, which use MQTT at {}",
                DEVICES + TWINS,
                access.mqtt.join(", ")
            ));
            progress(
                "note: the messages and events of these devices reach the hub's routes, functions and consumers; \
                 --no-devices runs without them",
            );
        }
        Ok(access)
    }

    async fn verify(&self, access: &Arc<Access>) -> Result<Outcome, VerifyError> {
        // The first request to stop doesn't cancel this, so that no creation overtakes the cleanup.
        let context = Arc::new(self.unless_stopped(2, self.set_up(access)).await.ok_or_else(interrupted)??);
        let journal = &context.journal;
        let mut tasks = workload::spawn(&context)?;
        (self.progress)("running: cause your faults now; Ctrl-C ends the run with a verdict");
        self.unless_stopped(1, timeout(self.options.duration, self.follow(journal, &mut tasks))).await;
        journal.record(Event::Stopping);
        if !journal.view(Checks::is_decided) {
            (self.progress)("reading everything to its end; another Ctrl-C skips that");
            self.unless_stopped(2, timeout(self.options.final_timeout, self.follow(journal, &mut tasks)))
                .await;
        }
        tasks.shutdown().await;
        // A restore explains the violations that it has caused.
        self.unless_stopped(2, timeout(REQUEST_TIMEOUT, workload::check_era(&context))).await;
        journal.close();
        let outcome = journal.view(Outcome::of);
        self.save("summary.json", &format!("{:#}\n", outcome.json()));
        self.save("report.html", outcome.html());
        (self.progress)(&format!("the report and the history are in {}", self.directory.display()));
        Ok(outcome)
    }

    async fn set_up(&self, access: &Arc<Access>) -> Result<Context, VerifyError> {
        let (name, Options { rate, devices, .. }) = (self.name, self.options);
        // Hexadecimal digits are valid Base64.
        let device_key =
            devices.then(|| format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>()));
        objects::create(access, name, device_key.as_deref()).await?;
        let start = Start::read(access, name, device_key.as_deref()).await?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let header = Header {
            history: FORMAT.to_owned(),
            version: VERSION,
            run: name.to_string(),
            hub: access.rest.host_name.clone(),
            started: format_time(now.as_millis() as u64),
            devices: *devices,
        };
        let journal = Journal::create(&self.directory.join(FILE_NAME), header)?;
        Ok(Context {
            journal,
            access: access.clone(),
            name,
            device_key,
            rate: (*rate).max(1),
            start,
            started: Instant::now(),
        })
    }

    /// Shows the progress until the verdict is certain.
    async fn follow(&self, journal: &Journal, tasks: &mut JoinSet<()>) {
        let mut shown = Instant::now();
        while !journal.view(Checks::is_decided) {
            sleep(POLL_INTERVAL).await;
            if let Some(Err(error)) = tasks.try_join_next() {
                journal.record(Event::Abandoned(format!("a client of the run has failed: {error}")));
            }
            journal.flush();
            if shown.elapsed() >= PROGRESS_INTERVAL {
                shown = Instant::now();
                journal.record(Event::Tick);
                (self.progress)(&journal.view(progress_line));
            }
        }
    }

    /// The verdict stands even if a file can't be written.
    fn save(&self, file: &str, text: &str) {
        let path = self.directory.join(file);
        if let Err(error) = std::fs::write(&path, text) {
            (self.progress)(&format!("warning: {}", VerifyError::file(&path, error)));
        }
    }
}

fn progress_line(checks: &Checks) -> String {
    let timeline = &checks.timeline;
    let pauses = timeline.open_pauses();
    let parts = timeline.series.iter().map(|(workload, series)| {
        let longest = pauses
            .iter()
            .filter(|pause| pause.workload == *workload)
            .map(|pause| pause.seconds)
            .reduce(f64::max);
        let pause = longest.map(|seconds| format!(" (paused for {seconds:.0} s)")).unwrap_or_default();
        format!("{} {}{pause}", workload.name(), series.successes)
    });
    let errors: u64 = timeline.series.values().map(|series| series.errors).sum();
    format!("{:5.0} s  {}, errors {errors}", timeline.seconds(), parts.collect::<Vec<_>>().join(", "))
}
