//! The whole tree is tidy.

use fleetline_tidy::{
    Problem, citations, code_map, error_codes, feature_gates, identifiers, impl_spread, imports, links,
    manifest, secrets, settings_reads, source, targets, terms, tree, word_budget, written,
};

/// Reads all files that end with `suffix`; fewer than `least` means that the walk missed the tree.
fn read(suffix: &str, least: usize) -> Vec<(String, String)> {
    let files = tree::read(&tree::root(), suffix).unwrap();
    assert!(files.len() >= least, "only {} files end with {suffix}", files.len());
    files
}

fn assert_tidy(problems: Vec<Problem>) {
    let list: String = problems.iter().map(|p| format!("\n{p}")).collect();
    assert!(problems.is_empty(), "{} problems:{list}", problems.len());
}

/// Headers, sizes, leftovers, determinism.
#[test]
fn sources() {
    assert_tidy(read(".rs", 100).iter().flat_map(|(path, text)| source::check(path, text)).collect());
}

#[test]
fn debug_prints_no_secret() {
    assert_tidy(read(".rs", 100).iter().flat_map(|(path, text)| secrets::check(path, text)).collect());
}

/// Arrows, licences, lints; and every crate is in the code map.
#[test]
fn manifests() {
    let manifests = read("Cargo.toml", 20);
    assert!(manifests.iter().any(|(path, _)| path == "storage/log/Cargo.toml"));
    assert_tidy(manifest::check(&manifests));
    let map = std::fs::read_to_string(tree::root().join(code_map::PATH)).unwrap();
    assert_tidy(code_map::check(&map, &manifest::crates(&manifests)));
}

/// Cargo skips no test file, and no test.
#[test]
fn every_test_is_compiled() {
    let manifests = read("Cargo.toml", 20);
    assert_tidy(targets::check(&manifest::crates(&manifests), &manifests, &read(".rs", 100)));
}

/// Import cycles are small, and the SignalR service has none.
#[test]
fn import_cycles() {
    let sources = read(".rs", 100);
    let mut too_large = Vec::new();
    for folder in manifest::crates(&read("Cargo.toml", 20)) {
        let src = format!("{folder}/src/");
        let files: Vec<(&str, &str)> = sources
            .iter()
            .filter_map(|(path, text)| Some((path.strip_prefix(&src)?, text.as_str())))
            .collect();
        let limit = if folder == "broker/services/realtime" { 0 } else { imports::CYCLE_MAX };
        let cycles = imports::cycles(&files).into_iter().filter(|cycle| cycle.len() > limit);
        too_large.extend(cycles.map(|cycle| format!("{folder}: {}", cycle.join(", "))));
    }
    assert!(too_large.is_empty(), "these modules import each other:\n{}", too_large.join("\n"));
}

#[test]
fn methods_of_a_type_are_in_few_files() {
    assert_tidy(impl_spread::check(&read(".rs", 100)));
}

/// Links in documents, what they name, and tables that come from the source.
#[test]
fn documents() {
    let root = tree::root();
    let documents = read(".md", 3);
    assert_tidy(documents.iter().flat_map(|(path, text)| links::check(&root, path, text)).collect());
    let sources = read(".rs", 100);
    assert_tidy(documents.iter().flat_map(|(path, text)| written::check(path, text, &sources)).collect());
    let files: Vec<String> = sources.into_iter().map(|(path, _)| path).collect();
    assert_tidy(documents.iter().flat_map(|(path, text)| links::check_names(path, text, &files)).collect());
    assert_tidy(documents.iter().flat_map(|(path, text)| written::check_names(path, text)).collect());
}

#[test]
fn the_manual_is_within_its_word_budget() {
    assert_tidy(word_budget::check(&read(".md", 40), word_budget::WORDS_MAX));
}

#[test]
fn only_apply_asks_for_features_that_every_hub_has() {
    let features = feature_gates::of_every_hub(
        &std::fs::read_to_string(tree::root().join(feature_gates::PATH)).unwrap(),
    );
    assert!(features.iter().any(|name| name == "LargeSettings"), "{features:?}");
    assert_tidy(
        read(".rs", 100)
            .iter()
            .flat_map(|(path, text)| feature_gates::check(path, text, &features))
            .collect(),
    );
}

/// Documents use standard terms. The generated pages bring in the help texts, options and metrics.
#[test]
fn standard_terms() {
    assert_tidy(read(".md", 3).iter().flat_map(|(path, text)| terms::check(path, text)).collect());
}

#[test]
fn identifiers_use_standard_terms() {
    assert_tidy(read(".rs", 100).iter().flat_map(|(path, text)| identifiers::check(path, text)).collect());
}

#[test]
fn credentials_are_checked_with_confirmed_settings() {
    assert_tidy(read(".rs", 100).iter().flat_map(|(path, text)| settings_reads::check(path, text)).collect());
}

/// The page of error codes lists every code that the broker uses.
#[test]
fn error_codes_are_described() {
    assert_tidy(error_codes::check(&read(".rs", 100)));
}

/// Dashboard and alarms ask for what nodes measure.
#[test]
fn monitoring() {
    let files = ["alerts.yml", "dashboard.json"].map(|name| read(name, 1));
    assert_tidy(files.iter().flatten().flat_map(|(path, text)| written::check_metrics(path, text)).collect());
    assert!(!written::check_metrics("x", "rate(fleetline_log_bites[1m])").is_empty());
}

/// Compose and the Helm chart publish each TCP port of the image, except the port between nodes.
#[test]
fn client_ports_are_published() {
    let file = |name: &str| std::fs::read_to_string(tree::root().join("packaging").join(name)).unwrap();
    let image = file("Containerfile");
    let exposed = image.lines().find(|line| line.starts_with("EXPOSE")).unwrap();
    for port in exposed.split(' ').filter_map(|word| word.strip_suffix("/tcp")).filter(|port| *port != "4434")
    {
        for (name, start) in [
            ("compose.yaml", "- \""),
            ("chart/values.yaml", "ports:"),
            ("chart/templates/_node_pod.tpl", "- { name:"),
        ] {
            let mentions =
                |line: &str| line.split(|c: char| !c.is_ascii_digit()).any(|number| number == port);
            assert!(
                file(name).lines().any(|line| line.trim().starts_with(start) && mentions(line)),
                "{name} lacks {port}"
            );
        }
    }
}

/// Citations in comments.
#[test]
fn citations() {
    let root = tree::root();
    let promises = std::fs::read_to_string(root.join(citations::PROMISES)).unwrap();
    for (kind, _) in citations::KINDS {
        let check = |(path, text): &(String, String)| citations::check(&root, path, text, &promises);
        assert_tidy(read(kind, 1).iter().flat_map(check).collect());
    }
}
