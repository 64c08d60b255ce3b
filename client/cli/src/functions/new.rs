//! `fleetline functions new`: writes a function app from the template of a language.
//!
//! The templates are in `client/cli/templates`. Invariant: no existing file is changed.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};

use super::name_of;
use crate::CliError;

/// The word in a template that stands for the app's name.
const NAME: &str = "APP_NAME";
const HOST_JSON: (&str, &str) = ("host.json", "{\n  \"version\": \"2.0\"\n}\n");
const PAGE: (&str, &str) = ("index.html", include_str!("../../templates/index.html"));
/// The files of every app.
const COMMON: [(&str, &str); 3] = [
    ("local.settings.json", "{\n  \"IsEncrypted\": false,\n  \"Values\": {}\n}\n"),
    (
        ".gitignore",
        "local.settings.json\nfleetline-data/\n.venv/\n.python_packages/\n__pycache__/\nnode_modules/\n\
         /bin/\n/dist/\n/env/\n/handler\n/obj/\n/target/\n/venv/\n",
    ),
    (".funcignore", "# These files are not deployed.\n/env/\n/fleetline-data/\n/tests/\n/venv/\n"),
];

macro_rules! files {
    ($language:literal: $($path:literal),+) => {
        [$(($path, include_str!(concat!("../../templates/", $language, "/", $path)))),+]
    };
}

/// The arguments of `functions new`.
#[derive(Args, Debug)]
pub(super) struct NewArgs {
    /// The app's directory, which is created if necessary. Its name becomes the app's name.
    folder: PathBuf,
    /// The language of the template.
    #[arg(long, short, value_enum)]
    language: Language,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Language {
    Python,
    #[value(alias = "node")]
    Javascript,
    Typescript,
    #[value(alias = "dotnet")]
    Csharp,
    Java,
    Go,
}

impl Language {
    /// The paths and contents of its files, without [`COMMON`].
    fn files(self) -> Vec<(&'static str, &'static str)> {
        let with_host = |files: &[(&'static str, &'static str)]| [files, &[HOST_JSON]].concat();
        let with_page = |files: &[(&'static str, &'static str)]| [files, &[HOST_JSON, PAGE]].concat();
        match self {
            Language::Python => with_page(&files!("python": "function_app.py", "requirements.txt")),
            Language::Javascript => with_page(&files!("javascript": "package.json", "src/functions/app.js")),
            Language::Typescript => {
                with_page(&files!("typescript": "package.json", "tsconfig.json", "src/functions/app.ts"))
            }
            Language::Csharp => with_host(&files!("csharp": "App.csproj", "Functions.cs", "Program.cs")),
            Language::Java => {
                Vec::from(files!("java": "host.json", "pom.xml", "src/main/java/app/Functions.java"))
            }
            Language::Go => Vec::from(files!(
                "go": "go.mod", "host.json", "main.go", "hello/function.json", "hourly/function.json",
                "telemetry/function.json"
            )),
        }
    }

    /// The commands that build and run the app, in its directory.
    fn commands(self) -> &'static str {
        match self {
            Language::Python | Language::Javascript => "fleetline functions start",
            Language::Typescript => "npm install && npm run build && fleetline functions start",
            Language::Csharp => "dotnet build -o bin/APP_NAME && fleetline functions start bin/APP_NAME",
            Language::Java => "mvn package && fleetline functions start target/azure-functions/APP_NAME",
            Language::Go => "CGO_ENABLED=0 go build -o handler . && fleetline functions start",
        }
    }
}

/// A path as one word for a shell.
fn shell_word(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = text.chars().all(|letter| letter.is_alphanumeric() || "/._-".contains(letter));
    if is_plain { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// Writes the app, and returns the text for the user.
pub(super) fn create(NewArgs { folder, language }: &NewArgs) -> Result<String, CliError> {
    let name = name_of(folder).map_err(|_| {
        CliError::Usage(format!(
            "{}: the directory's name becomes the app's name, so use 1 to 40 letters, digits and dashes, starting with a \
             letter",
            folder.display()
        ))
    })?;
    let exists = |path: &str| folder.join(path).symlink_metadata().is_ok();
    let mut files = language.files();
    if let Some((path, _)) = files.iter().find(|(path, _)| exists(path)) {
        return Err(CliError::Failed(format!(
            "{} exists already\nhint: name a new directory",
            folder.join(path).display()
        )));
    }
    for (path, text) in COMMON {
        if exists(path) {
            progress!("warning: {} exists already, and stays unchanged", folder.join(path).display());
        } else {
            files.push((path, text));
        }
    }
    let mut created = Vec::new();
    for (path, text) in files {
        let path = folder.join(path);
        let mut write = || {
            fs::create_dir_all(path.parent().unwrap_or(folder))?;
            let mut file = File::create_new(&path)?;
            created.push(path.clone());
            file.write_all(text.replace(NAME, &name).as_bytes())
        };
        if let Err(error) = write() {
            // These files would make the next attempt fail.
            for file in created {
                let _ = fs::remove_file(file);
            }
            return Err(CliError::Failed(format!("{} can't be written: {error}", path.display())));
        }
    }
    let commands = language.commands().replace(NAME, &name);
    let mut text =
        format!("{name} is created. To run it:\n  cd {} && {commands} --simulate", shell_word(folder));
    if language.files().contains(&PAGE) {
        text.push_str("\nThen open the page that it prints, normally http://localhost:7071/api/page");
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_template_is_an_app_with_the_name_of_its_directory() {
        for &language in Language::value_variants() {
            let parent = tempfile::tempdir().unwrap();
            let folder = parent.path().join("My_App");
            let shown = create(&NewArgs { folder: folder.clone(), language }).unwrap();
            assert!(shown.starts_with("my-app is created") && !shown.contains(NAME), "{shown}");
            assert!(folder.join("host.json").is_file(), "{language:?}");
            for (path, _) in language.files().into_iter().chain(COMMON) {
                let text = fs::read_to_string(folder.join(path)).unwrap();
                assert!(!text.contains(NAME), "{path}");
                assert!(!path.ends_with(".json") || crate::json_input::json(&text).is_ok(), "{path}");
            }
        }
    }

    #[test]
    fn one_command_runs_a_new_app() {
        let parent = tempfile::tempdir().unwrap();
        let folder = parent.path().join("Bob's apps/thermo");
        let shown = create(&NewArgs { folder, language: Language::Python }).unwrap();
        let command = shown.lines().nth(1).unwrap();
        assert!(
            command.ends_with(r"/Bob'\''s apps/thermo' && fleetline functions start --simulate"),
            "{shown}"
        );
    }

    /// The data directory may hold only a worker, if the first start was interrupted.
    #[test]
    fn the_local_tools_are_not_deployed() {
        use super::super::pack;
        let parent = pack::tests::folder(&[
            ("app/env/pyvenv.cfg", ""),
            ("app/venv/pyvenv.cfg", ""),
            ("app/fleetline-data/installed-workers/python.stamp", ""),
        ]);
        let folder = parent.path().join("app");
        create(&NewArgs { folder: folder.clone(), language: Language::Python }).unwrap();
        let files = pack::tests::unpacked(&fs::read(&pack::pack(&folder).unwrap().path).unwrap());
        let names: Vec<String> = files.into_iter().map(|(name, _)| name).collect();
        assert_eq!(names, ["function_app.py", "host.json", "index.html", "requirements.txt"]);
    }

    #[test]
    fn a_failed_attempt_can_be_repeated() {
        let parent = super::super::pack::tests::folder(&[("app/src", "mine")]);
        let args = NewArgs { folder: parent.path().join("app"), language: Language::Javascript };
        assert!(create(&args).unwrap_err().to_string().contains("can't be written"));
        fs::remove_file(args.folder.join("src")).unwrap();
        create(&args).unwrap();
    }

    #[test]
    fn existing_files_stay() {
        let parent = tempfile::tempdir().unwrap();
        let folder = parent.path().join("app");
        let args = NewArgs { folder: folder.clone(), language: Language::Python };
        fs::create_dir(&folder).unwrap();
        for path in [".gitignore", "requirements.txt"] {
            fs::write(folder.join(path), "mine").unwrap();
        }
        assert!(create(&args).unwrap_err().to_string().contains("requirements.txt exists already"));
        assert!(!folder.join("function_app.py").exists());
        fs::remove_file(folder.join("requirements.txt")).unwrap();
        create(&args).unwrap();
        assert_eq!(fs::read_to_string(folder.join(".gitignore")).unwrap(), "mine");
    }
}
