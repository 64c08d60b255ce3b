//! Reads a handler's command line from `customHandler.description` in `host.json`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::Value as Json;

use crate::executable;
use crate::language::handler_section;
use crate::worker::AppFolder;

pub(crate) struct Description {
    pub(crate) program: PathBuf,
    pub(crate) arguments: Vec<String>,
    /// The working directory.
    pub(crate) folder: PathBuf,
}

impl Description {
    /// `root` has the app's files, and `environment` is that of the handler. This call blocks.
    pub(crate) fn read(
        app: &AppFolder,
        root: &Path,
        environment: &BTreeMap<String, String>,
    ) -> Result<Self, String> {
        let description = &handler_section(app).unwrap_or(&Json::Null)["description"];
        let word = |value: &Json| match value {
            Json::Null => None,
            Json::String(text) => Some(expand(text, environment)).filter(|text| !text.is_empty()),
            other => Some(other.to_string()),
        };
        // Azure joins the arguments into one command line, so apps write several words in one item.
        let words = |key: &str| -> Vec<String> {
            let items = description[key].as_array().into_iter().flatten();
            items.filter_map(word).flat_map(|item| executable::split_words(&item)).collect()
        };
        let name = word(&description["defaultExecutablePath"])
            .ok_or("host.json has no customHandler.description.defaultExecutablePath")?;
        let directory = word(&description["workingDirectory"]).unwrap_or_default();
        let folder = root.join(&directory).canonicalize().ok();
        let folder =
            folder.filter(|folder| folder.starts_with(root) && folder.is_dir()).ok_or_else(|| {
                format!("the handler's workingDirectory {directory:?} is not a directory of the app")
            })?;
        let own = match executable::of_app(root, &name)? {
            None => executable::of_app(&folder, &name)?,
            found => found,
        };
        let installed = || executable::in_directories(Path::new(&name), environment.get("PATH")?.as_ref());
        let program = own.or_else(installed).ok_or_else(|| {
            format!("the handler {name:?} is neither in the app nor in PATH; build it for Linux before you deploy the app")
        })?;
        let mut arguments = words("arguments");
        arguments.extend(word(&description["defaultWorkerPath"]));
        arguments.extend(words("workerArguments"));
        Ok(Self { program, arguments, folder })
    }
}

/// Replaces each `%NAME%` that names a variable.
fn expand(mut text: &str, variables: &BTreeMap<String, String>) -> String {
    let mut expanded = String::new();
    while let Some((before, rest)) = text.split_once('%') {
        let known =
            rest.split_once('%').and_then(|(name, after)| Some((variables.get(name)?.as_str(), after)));
        let (value, after) = known.unwrap_or(("%", rest));
        expanded.extend([before, value]);
        text = after;
    }
    expanded + text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_expanded_and_split() {
        let variables = BTreeMap::from([("PORT".to_owned(), "1".to_owned())]);
        let words = executable::split_words(&expand(r#"5%  -p %PORT% "a b" %OTHER%"#, &variables));
        assert_eq!(words, ["5%", "-p", "1", "a b", "%OTHER%"]);
    }
}
