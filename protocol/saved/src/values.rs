//! Single values: flags, variables, options, and files that hold one secret.
//!
//! `docker --env-file` keeps quotes, editors add a byte order mark, `echo` adds a line break, and Compose passes
//! unset variables as empty. Every such value goes through [`value`], so they are all treated alike.

/// Opening and closing quotes, also those of word processors.
const QUOTES: [(char, char); 4] = [('"', '"'), ('\'', '\''), ('“', '”'), ('‘', '’')];

/// The value without white space, invisible marks and one pair of quotes around it. `None` if nothing is left, which means "not set".
pub fn value(text: &str) -> Option<&str> {
    let is_padding = |letter: char| letter.is_whitespace() || matches!(letter, '\u{feff}' | '\u{200b}');
    let text = text.trim_matches(is_padding);
    let unquoted = QUOTES.iter().find_map(|(open, close)| text.strip_prefix(*open)?.strip_suffix(*close));
    Some(unquoted.unwrap_or(text).trim_matches(is_padding)).filter(|value| !value.is_empty())
}

/// The [`value`] of an environment variable. `None` also if it isn't UTF-8.
pub fn variable(name: &str) -> Option<String> {
    value(&std::env::var(name).ok()?).map(str::to_owned)
}

/// The environment variables whose names begin with `prefix`, as they are. Other variables may hold any bytes.
///
/// # Errors
/// When one of these values isn't UTF-8.
pub fn variables(prefix: &str) -> Result<Vec<(String, String)>, String> {
    let named = std::env::vars_os().filter_map(|(name, value)| Some((name.into_string().ok()?, value)));
    named
        .filter(|(name, _)| name.starts_with(prefix))
        .map(|(name, value)| match value.into_string() {
            Ok(value) => Ok((name, value)),
            Err(_) => Err(format!("the value of {name} is not UTF-8")),
        })
        .collect()
}

/// The secret in the variable `name`, or in the file that `{name}_FILE` names, as Docker and Kubernetes mount secrets. `lookup`
/// returns the value of a variable.
///
/// # Errors
/// When both variables are set, or the file is empty or can't be read. The error never contains the secret.
pub fn secret(name: &str, lookup: impl Fn(&str) -> Option<String>) -> Result<Option<String>, String> {
    let clean = |text: String| value(&text).map(str::to_owned);
    let file_variable = format!("{name}_FILE");
    let direct = lookup(name).and_then(clean);
    let Some(path) = lookup(&file_variable).and_then(clean) else { return Ok(direct) };
    if direct.is_some() {
        return Err(format!("both {name} and {file_variable} are set: remove one of them"));
    }
    let text = crate::read(&path).map_err(|error| format!("{file_variable} = {path}: {error}"))?;
    clean(text).map(Some).ok_or_else(|| format!("{file_variable} = {path}: the file is empty"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_surrounds_a_value_is_removed() {
        for text in
            ["a b", " a b\r\n", "\"a b\"", "' a b '\n", "\u{feff}\"a b\"", "\"\u{feff}a b\u{a0}\"", "“a b”"]
        {
            assert_eq!(value(text), Some("a b"), "{text:?}");
        }
        for text in ["\"", "a'", "\"a'", "a \"b\""] {
            assert_eq!(value(text), Some(text));
        }
        for text in ["", " \n", "\u{feff}", "\"\"", "' '"] {
            assert_eq!(value(text), None, "{text:?}");
        }
    }

    #[test]
    fn secrets_from_variables_and_files() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
        std::fs::write(path("full"), "\u{feff}from-file\r\n").unwrap();
        std::fs::write(path("empty"), "\n").unwrap();
        let read = |direct: &str, file: &str| {
            secret("A", |name| Some(if name == "A" { direct } else { file }.to_owned()))
        };
        assert_eq!(read("", ""), Ok(None));
        assert_eq!(read("'direct'", ""), Ok(Some("direct".to_owned())));
        assert_eq!(read("", &path("full")), Ok(Some("from-file".to_owned())));
        for (direct, file, expected) in
            [("x", "full", "both A and A_FILE"), ("", "empty", "is empty"), ("", "none", "A_FILE = ")]
        {
            assert!(read(direct, &path(file)).unwrap_err().contains(expected), "{file}");
        }
    }
}
