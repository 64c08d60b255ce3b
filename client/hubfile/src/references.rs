//! Replaces `{ $env: NAME }` and `{ $file: PATH }` by the values that they name.
//!
//! References are maps and not `${NAME}` inside strings, because MQTT rules and templates use that syntax themselves. A
//! referenced value is never parsed as YAML. `{ $literal: VALUE }` protects a value that looks like a reference.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use fleetline_settings::hub_file::REQUEST_BYTES_MAX;

use crate::error::FileError;
use crate::tree::{Content, Node, Origin};

const ENV: &str = "$env";
const FILE: &str = "$file";
pub(crate) const LITERAL: &str = "$literal";
/// A map with one of these keys is not an ordinary value.
pub(crate) const KEYWORDS: [&str; 3] = [ENV, FILE, LITERAL];

/// The sources of referenced values.
pub struct Environment<'a> {
    /// The directory at which relative paths start.
    pub directory: &'a Path,
    /// Returns the value of an environment variable.
    pub variable: &'a dyn Fn(&str) -> Option<String>,
}

/// Reads text in UTF-8 or UTF-16, with or without a byte order mark.
///
/// # Errors
/// If the input can't be read, is not text, or is larger than a hub accepts.
pub fn read_text(input: impl Read) -> Result<String, String> {
    let mut bytes = Vec::new();
    input.take(REQUEST_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    if bytes.len() > REQUEST_BYTES_MAX {
        return Err(format!("the file is larger than {} MiB", REQUEST_BYTES_MAX >> 20));
    }
    fleetline_saved::text(&bytes)
}

/// Whether the text is a variable as shells, Compose and Kubernetes write it: `${NAME}`, `${NAME:-default}`, `$NAME` or
/// `$(NAME)`. The last two count only in upper case, because a password may start with `$`.
pub(crate) fn is_shell_variable(text: &str) -> bool {
    let bare = text.strip_prefix("$(").and_then(|rest| rest.strip_suffix(')')).or(text.strip_prefix('$'));
    let is_upper_case = |byte: u8| matches!(byte, b'A'..=b'Z' | b'0'..=b'9' | b'_');
    if bare.is_some_and(|name| !name.is_empty() && name.bytes().all(is_upper_case)) {
        return true;
    }
    let name = text.strip_prefix("${").and_then(|rest| rest.strip_suffix('}')?.split(':').next());
    name.is_some_and(|name| name.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_'))
}

/// Resolves all references below `root`.
pub(crate) fn resolve(root: &mut Node, environment: &Environment<'_>, errors: &mut Vec<FileError>) {
    Resolver { environment, bytes: 0, errors }.visit(root);
}

struct Resolver<'a> {
    environment: &'a Environment<'a>,
    /// The size of all values so far.
    bytes: usize,
    errors: &'a mut Vec<FileError>,
}

impl Resolver<'_> {
    fn visit(&mut self, node: &mut Node) {
        match &mut node.content {
            Content::List(items) => items.iter_mut().for_each(|item| self.visit(item)),
            Content::Map(entries) => {
                let Some((keyword, argument)) = KEYWORDS.iter().find_map(|key| entries.remove_entry(*key))
                else {
                    return entries.values_mut().for_each(|value| self.visit(value));
                };
                let line = argument.line;
                let resolved = if entries.is_empty() {
                    self.value(&keyword, argument)
                } else {
                    Err(format!("{keyword} must be the only key of its map"))
                };
                node.content = resolved.unwrap_or_else(|text| {
                    self.errors.push(FileError::new(line, text));
                    Content::Invalid
                });
            }
            _ => {}
        }
    }

    fn value(&mut self, keyword: &str, argument: Node) -> Result<Content, String> {
        if self.bytes > REQUEST_BYTES_MAX {
            return Err(format!(
                "the values of variables and files exceed {} MiB in total",
                REQUEST_BYTES_MAX >> 20
            ));
        }
        let is_given = !argument.is_null();
        let value = match (keyword, argument.content) {
            (LITERAL, Content::Scalar(text, _)) => return Ok(Content::Scalar(text, Origin::Literal)),
            (LITERAL, content) => return Ok(content),
            (ENV, Content::Scalar(name, _)) if is_given => self.variable(&name)?,
            (FILE, Content::Scalar(path, _)) if is_given => self.file(&path)?,
            _ => return Err("write a reference as { $env: NAME } or { $file: PATH }".to_owned()),
        };
        self.bytes += value.len();
        Ok(Content::Scalar(value, Origin::Reference))
    }

    fn variable(&self, name: &str) -> Result<String, String> {
        let value = fleetline_saved::secret(name, self.environment.variable)?;
        value.ok_or_else(|| format!("the environment variable {name} is not set, or is empty"))
    }

    fn file(&self, path: &str) -> Result<String, String> {
        let path = self.environment.directory.join(path);
        let text = File::open(&path).map_err(|error| error.to_string()).and_then(read_text);
        let text = text.map_err(|cause| format!("{} can't be read: {cause}", path.display()))?;
        let value = fleetline_saved::value(&text).ok_or_else(|| format!("{} is empty", path.display()))?;
        // A certificate must not count as changed because it was checked out on Windows.
        Ok(value.replace("\r\n", "\n"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_without_braces_is_recognized() {
        assert!(["$BACKEND_KEY", "$(KEY_2)", "${key}"].into_iter().all(is_shell_variable));
        assert!(!["$", "$Default", "$7$101$AB"].into_iter().any(is_shell_variable));
    }
}
