//! Every test is compiled into a test executable.
//!
//! Most crates set `autotests = false` and include their `tests/` folder as a module of the library, which saves an
//! executable. Cargo then ignores a file that no `mod` line names, and the tests of a target with `test = false`.
//!
//! Not here: `#[cfg]` conditions, and `mod name;` inside an inline module.

use std::collections::{BTreeMap, BTreeSet};

use toml::{Table, Value};

use crate::Problem;

/// The text of each Rust file, by its path.
type Sources<'a> = BTreeMap<&'a str, &'a str>;

/// Checks the Rust files of the crates in `folders`. Manifests and sources are given as (path, text).
pub fn check(
    folders: &[String],
    manifests: &[(String, String)],
    sources: &[(String, String)],
) -> Vec<Problem> {
    let sources: Sources<'_> = sources.iter().map(|(path, text)| (path.as_str(), text.as_str())).collect();
    let mut compiled = BTreeSet::new();
    let mut tested = BTreeSet::new();
    for (path, text) in manifests {
        let Some(folder) = folders.iter().find(|folder| *path == format!("{folder}/Cargo.toml")) else {
            continue;
        };
        for (root, is_tested) in roots(folder, &text.parse().unwrap_or_default(), &sources) {
            collect(&root, true, &sources, &mut compiled);
            if is_tested {
                collect(&root, true, &sources, &mut tested);
            }
        }
    }
    let mut problems = Vec::new();
    for (path, text) in &sources {
        if tested.contains(path) || !folders.iter().any(|folder| path.starts_with(&format!("{folder}/"))) {
            continue;
        }
        let has_tests = text.lines().any(is_test_attribute);
        if compiled.contains(path) && has_tests {
            problems.push(Problem::new(path, 0, "its tests never run: its target has `test = false`"));
        } else if !compiled.contains(path) && (has_tests || path.contains("/tests/")) {
            problems.push(Problem::new(path, 0, "no target compiles this file: add a `mod` line for it"));
        }
    }
    problems
}

fn is_test_attribute(line: &str) -> bool {
    ["#[test]", "#[tokio::test"].iter().any(|attribute| line.trim_start().starts_with(attribute))
}

/// The root file of each target of a crate, and whether `cargo test` runs the tests in it.
fn roots(folder: &str, manifest: &Table, sources: &Sources<'_>) -> BTreeMap<String, bool> {
    let flag = |table: Option<&Value>, key: &str| table?.get(key)?.as_bool();
    let mut roots = BTreeMap::from([
        (format!("{folder}/src/lib.rs"), flag(manifest.get("lib"), "test").unwrap_or(true)),
        (format!("{folder}/src/main.rs"), true),
    ]);
    for (kind, place, is_tested) in
        [("bin", "src/bin", true), ("test", "tests", true), ("example", "examples", false)]
    {
        let place = format!("{folder}/{place}/");
        if flag(manifest.get("package"), &format!("auto{kind}s")).unwrap_or(true) {
            let is_root = |rest: &str| !rest.trim_end_matches("/main.rs").contains('/');
            let found = sources.keys().filter(|path| path.strip_prefix(&place).is_some_and(is_root));
            roots.extend(found.map(|path| ((*path).to_owned(), is_tested)));
        }
        for target in manifest.get(kind).and_then(Value::as_array).into_iter().flatten() {
            let text = |key: &str| target.get(key).and_then(Value::as_str);
            let name = text("name").unwrap_or_default();
            let paths = match text("path") {
                Some(path) => vec![join(folder, path)],
                None => vec![format!("{place}{name}.rs"), format!("{place}{name}/main.rs")],
            };
            let is_tested = flag(Some(target), "test").unwrap_or(is_tested);
            roots.extend(paths.into_iter().map(|path| (path, is_tested)));
        }
    }
    roots
}

/// Adds a file and its modules to `found`. If it `owns_folder`, as `lib.rs` does, its modules are next to it.
fn collect<'a>(path: &str, owns_folder: bool, sources: &Sources<'a>, found: &mut BTreeSet<&'a str>) {
    let Some((path, text)) = sources.get_key_value(path) else { return };
    if !found.insert(path) {
        return;
    }
    let folder = path.rsplit_once('/').map_or("", |(folder, _)| folder);
    let children = if owns_folder { folder } else { path.trim_end_matches(".rs") };
    let mut given_path = None;
    for line in text.lines().map(str::trim_start) {
        if let Some(rest) = line.strip_prefix("#[path = \"") {
            given_path = rest.split('"').next();
        } else if let Some(name) = declared_module(line) {
            if let Some(given) = given_path.take() {
                collect(&join(folder, given), true, sources, found);
            } else {
                collect(&format!("{children}/{name}.rs"), false, sources, found);
                collect(&format!("{children}/{name}/mod.rs"), true, sources, found);
            }
        }
    }
}

/// The name in `mod name;`, with any visibility.
fn declared_module(line: &str) -> Option<&str> {
    let line = if line.starts_with("pub") { line.split_once(' ')?.1 } else { line };
    Some(line.strip_prefix("mod ")?.split_once(';')?.0)
}

/// `folder/relative`, without `..`.
fn join(folder: &str, relative: &str) -> String {
    let mut parts: Vec<&str> = folder.split('/').collect();
    for part in relative.split('/') {
        if part == ".." {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEST: &str = "#[test]\nfn f() {}\n";
    const NO_DISCOVERY: &str = "package.autotests = false\n";

    /// The files with problems in a crate.
    fn reported(manifest: &str, files: &[(&str, &str)]) -> Vec<String> {
        let file = |(path, text): &(&str, &str)| (format!("a/{path}"), (*text).to_owned());
        let sources: Vec<_> = files.iter().map(file).collect();
        let problems = check(&["a".to_owned()], &[file(&("Cargo.toml", manifest))], &sources);
        problems.into_iter().map(|problem| problem.path).collect()
    }

    #[test]
    fn test_files_need_a_mod_line() {
        let files = [
            ("src/lib.rs", "#[path = \"../tests/main.rs\"]\nmod integration;\n"),
            ("tests/main.rs", "mod common;\npub(crate) mod one;\n// mod two;\n"),
            ("tests/common/mod.rs", ""),
            ("tests/one.rs", "mod inner;\n"),
            ("tests/one/inner.rs", TEST),
            ("tests/one/unused.rs", ""),
            ("tests/two.rs", TEST),
        ];
        assert_eq!(reported(NO_DISCOVERY, &files), ["a/tests/one/unused.rs", "a/tests/two.rs"]);
        assert_eq!(reported("", &files), ["a/tests/one/unused.rs"]);
        let declared = format!("{NO_DISCOVERY}[[test]]\nname = \"two\"\n");
        assert_eq!(reported(&declared, &files), ["a/tests/one/unused.rs"]);
    }

    #[test]
    fn untested_targets_have_no_tests() {
        let files = [("src/lib.rs", "mod b;\n"), ("src/b.rs", "    #[tokio::test]\n"), ("src/main.rs", TEST)];
        assert_eq!(reported("", &files), [""; 0]);
        assert_eq!(reported("lib.test = false\n", &files), ["a/src/b.rs"]);
        assert_eq!(reported("[[bin]]\npath = \"src/main.rs\"\ntest = false\n", &files), ["a/src/main.rs"]);
        assert_eq!(reported("", &[("examples/c.rs", TEST)]), ["a/examples/c.rs"]);
    }
}
