//! The command line of a Java worker.
//!
//! `setup.sh` compiles the launcher (`launchers/java`) into a directory of packages, so a node needs only a Java runtime.

use std::collections::BTreeMap;
use std::path::Path;

use crate::executable::split_words;

/// The launcher, which `setup.sh` writes last.
const LAUNCHER: &str = "worker.jar";
/// The app settings with further JVM options, as in Azure.
const OPTION_SETTINGS: [&str; 2] = ["JAVA_OPTS", "languageWorkers__java__arguments"];
/// The heap's share of a worker's memory. The rest is for classes, compiled code, stacks and buffers.
const HEAP_PERCENT: u64 = 60;

/// Whether `setup.sh` has installed the Java worker in this directory.
pub(crate) fn is_installed(packages: &Path) -> bool {
    packages.join(LAUNCHER).is_file()
}

/// The JVM's arguments, up to and including the main class. `memory` is the worker's limit in bytes.
pub(crate) fn arguments(
    packages: &Path,
    home: &Path,
    memory: u64,
    settings: &BTreeMap<String, String>,
) -> Vec<String> {
    let packages = packages.display();
    let home = home.display();
    let own = OPTION_SETTINGS.iter().filter_map(|name| settings.get(*name));
    let own: Vec<String> = own.flat_map(|options| split_words(options)).collect();
    let mut arguments = vec![
        format!("-Xmx{}m", (memory >> 20) * HEAP_PERCENT / 100),
        "-Xms16m".to_owned(),
        "-XX:TieredStopAtLevel=1".to_owned(),
        "-XX:+ExitOnOutOfMemoryError".to_owned(),
        // Otherwise the JVM writes to /tmp, whatever its temporary directory is.
        "-XX:-UsePerfData".to_owned(),
        // Otherwise Java 24 and later warn about protobuf at each start.
        "-Dsun.misc.unsafe.memory.access=allow".to_owned(),
        format!("-Djava.io.tmpdir={home}"),
        format!("-Duser.home={home}"),
    ];
    // The JVM refuses to start with two collectors.
    if !own.iter().any(|option| option.starts_with("-XX:+Use") && option.ends_with("GC")) {
        arguments.push("-XX:+UseSerialGC".to_owned());
    }
    arguments.extend(own);
    arguments.extend([
        format!("-Dfleetline.annotations={packages}/annotations"),
        format!("-Xbootclasspath/a:{packages}/boot.jar"),
        format!("-javaagent:{packages}/{LAUNCHER}"),
        "-cp".to_owned(),
        format!("{packages}/{LAUNCHER}:{packages}/lib/*"),
        "fleetline.worker.Main".to_owned(),
    ]);
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_app_overrides_the_default_options() {
        let options = r#" -Xmx64m  -Dsite="north hall" -XX:+UseG1GC"#;
        let settings = BTreeMap::from([("JAVA_OPTS".to_owned(), options.to_owned())]);
        let found = arguments(Path::new("/java"), Path::new("/home"), 1000 << 20, &settings);
        let with = |part: &str| found.iter().filter(|option| option.contains(part)).collect::<Vec<_>>();
        assert_eq!(with("-Xmx"), ["-Xmx600m", "-Xmx64m"]);
        assert_eq!(with("site"), ["-Dsite=north hall"]);
        assert_eq!(with("GC"), ["-XX:+UseG1GC"]);
    }
}
