//! `fleetline export`: writes the hub's sections to a file, and its apps to `SECTION/NAME` beside that file.
//!
//! Invariant: everything is downloaded before any existing file is replaced. An app directory with other contents may be
//! the user's source code, so it is replaced only with `--force`. The same holds for a hand-written hub file.

use std::fs;
use std::io::{self, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use clap::Args;
use fleetline_hubfile::{is_export, likely_secrets, read_text, to_json, to_yaml};
use fleetline_saved::escape;
use fleetline_settings::hub_file::{ExportPage, SourceForm};
use fleetline_workflow::project::File;
use http::Method;
use serde_json::{Map, Value};

use super::apply::{WithWarnings, request};
use super::sources::{self, Source};
use crate::functions::pack;
use crate::hub::HubArgs;
use crate::rest::{Call, Rest};
use crate::workflows_offline::AppFiles;
use crate::{CliError, ContextArgs};

/// The arguments of `export`.
#[derive(Args, Debug)]
pub struct ExportHubArgs {
    /// The file to write. Default: standard output, with the apps in the current directory.
    file: Option<PathBuf>,
    /// Include keys, password hashes and app settings. Only you can read the written files.
    #[arg(long)]
    secrets: bool,
    /// Write JSON instead of YAML. This is the default for a file name that ends in .json.
    #[arg(long)]
    json: bool,
    /// Replace a hand-written file, and app directories that differ from the hub's apps.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    hub: HubArgs,
}

/// Passes the sections of each page of an export to `on_page`, and returns the hub's warnings.
pub(super) async fn read_pages(
    rest: &mut Rest,
    with_secrets: bool,
    mut on_page: impl FnMut(Map<String, Value>),
) -> Result<Vec<String>, CliError> {
    let first = Call::new(Method::GET, &["hub", "export"]).query("secrets", &with_secrets.to_string());
    let mut next = Some(first.clone());
    let mut warnings = Vec::new();
    while let Some(call) = next {
        let WithWarnings::<ExportPage> { body: page, warnings: more } = request(rest, call).await?;
        warnings.extend(more);
        on_page(page.sections);
        next = page.next.map(|from| first.clone().query("from", &from));
    }
    Ok(warnings)
}

impl ExportHubArgs {
    pub(super) async fn run(&self, context: &ContextArgs) -> Result<(), CliError> {
        let mut rest = Rest::new(self.hub.find(context)?);
        let file = self.file.as_deref().filter(|path| *path != Path::new("-"));
        let directory = Path::new(".").join(file.and_then(Path::parent).unwrap_or(Path::new("")));
        if let Some(path) = file.filter(|path| !self.force && is_hand_written(path)) {
            return Err(CliError::Failed(format!(
                "{} exists and is not an earlier export, so nothing was written\nhint: export to another file, or replace it \
                 with --force",
                path.display()
            )));
        }
        let WithWarnings { body: mut sections, warnings } = self.sections(&mut rest).await?;
        fs::create_dir_all(&directory).map_err(unwritable(&directory))?;
        self.write_apps(&mut rest, sources::all(&mut sections), &directory).await?;
        if !self.secrets {
            for path in likely_secrets(&sections) {
                progress!(
                    "warning: {path} seems to contain a credential; replace it with $env or $file before you share the file"
                );
            }
        }
        let is_json =
            self.json || file.and_then(Path::extension).is_some_and(|end| end.eq_ignore_ascii_case("json"));
        let text = if is_json { to_json(sections) } else { to_yaml(sections) };
        self.write(file, &text)?;
        if warnings.is_empty() {
            return Ok(());
        }
        Err(CliError::Failed(format!(
            "the export is incomplete: {}\nhint: export from a node that runs all services, and don't prune with this file",
            escape::line(&warnings.join("; "))
        )))
    }

    fn write(&self, file: Option<&Path>, text: &str) -> Result<(), CliError> {
        match file {
            Some(path) => self.write_file(path, text).map_err(unwritable(path)),
            None => match io::stdout().write_all(text.as_bytes()) {
                Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
                _ => Ok(()),
            },
        }
    }

    /// Reads all pages, and merges their entries.
    async fn sections(&self, rest: &mut Rest) -> Result<WithWarnings<Map<String, Value>>, CliError> {
        let mut sections = Map::new();
        let warnings = read_pages(rest, self.secrets, |page| {
            for (name, value) in page {
                match (sections.entry(name).or_insert(Value::Null), value) {
                    (Value::Object(entries), Value::Object(more)) => entries.extend(more),
                    (section, value) => *section = value,
                }
            }
        })
        .await?;
        Ok(WithWarnings { body: sections, warnings })
    }

    /// Writes the apps below `directory`, and replaces each source by its relative path.
    async fn write_apps(
        &self,
        rest: &mut Rest,
        apps: Vec<Source<'_>>,
        directory: &Path,
    ) -> Result<(), CliError> {
        if apps.is_empty() {
            return Ok(());
        }
        let mut staging = tempfile::Builder::new();
        let staging = staging.permissions(fs::Permissions::from_mode(0o700)).tempdir_in(directory);
        let staging = staging.map_err(unwritable(directory))?;
        let mut moves = Vec::new();
        for app in apps {
            let path = stage(rest, &app, staging.path()).await?;
            let (staged, target) = (staging.path().join(&path), directory.join(&path));
            *app.value = path.into();
            if sources::read(app.form, &target).ok() == Some(sources::read(app.form, &staged)?) {
                continue;
            }
            if target.exists() && !self.force {
                return Err(CliError::Failed(format!(
                    "{} exists and differs from the hub's app, so nothing was written\nhint: export to another directory, or \
                     replace it with --force",
                    target.display()
                )));
            }
            moves.push((staged, target));
        }
        for (staged, target) in moves {
            self.replace(&staged, &target).map_err(unwritable(&target))?;
            progress!("wrote {}", target.display());
        }
        Ok(())
    }

    fn replace(&self, staged: &Path, target: &Path) -> io::Result<()> {
        if self.secrets {
            fs::set_permissions(
                staged,
                fs::Permissions::from_mode(if staged.is_dir() { 0o700 } else { 0o600 }),
            )?;
        }
        if target.is_dir() {
            fs::remove_dir_all(target)?;
        }
        target.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::rename(staged, target)
    }

    fn write_file(&self, path: &Path, text: &str) -> io::Result<()> {
        let mode = if self.secrets { 0o600 } else { 0o666 };
        let mut file = fs::File::options().write(true).create(true).truncate(true).mode(mode).open(path)?;
        // An existing file has kept its mode.
        if self.secrets && file.metadata()?.is_file() {
            file.set_permissions(fs::Permissions::from_mode(mode))?;
        }
        file.write_all(text.as_bytes())
    }
}

/// Writes an app below `staging`, and returns the relative path that reads back as the same app.
async fn stage(rest: &mut Rest, app: &Source<'_>, staging: &Path) -> Result<String, CliError> {
    let path = format!("{}/{}", app.section, app.name);
    let directory = sources::inside(&staging.join(app.section), app.name)?;
    if matches!(app.form, SourceForm::Files) {
        let files: Vec<File> = serde_json::from_value(app.value["files"].clone()).map_err(io::Error::from)?;
        sources::write_files(&files, &directory)?;
        return Ok(match &files[..] {
            // In a directory, only files with the usual names are found.
            [only] if AppFiles::read(&directory)?.is_empty() => format!("{path}/{}", only.path),
            _ => path,
        });
    }
    let archive = staging.join("download");
    let mut file = fs::File::create(&archive)?;
    rest.follow(sources::archive_call(Method::GET, app.name), |chunk| Ok(file.write_all(chunk)?)).await?;
    let sha256 = pack::sha256(&archive)?;
    if app.value["sha256"] != sha256 {
        return Err(CliError::Failed(format!("{} has changed during the export: export again", app.name)));
    }
    if sources::unpack(&archive, &directory, &sha256) {
        return Ok(path);
    }
    let mut magic = [0; 2];
    fs::File::open(&archive)?.read_exact(&mut magic)?;
    let path = format!("{path}.{}", if &magic == b"PK" { "zip" } else { "tar.gz" });
    fs::rename(archive, staging.join(&path))?;
    Ok(path)
}

/// Whether replacing a file would lose comments, references or other contents that no export has.
fn is_hand_written(path: &Path) -> bool {
    let text = || read_text(fs::File::open(path).ok()?).ok();
    path.metadata().is_ok_and(|file| file.is_file() && file.len() > 0)
        && !text().is_some_and(|text| is_export(&text))
}

fn unwritable(path: &Path) -> impl Fn(io::Error) -> CliError {
    move |error| CliError::Failed(format!("{} can't be written: {error}", path.display()))
}
