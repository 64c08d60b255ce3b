//! The options for forming a cluster from seeds. `broker/node` decides which node creates the cluster.

use crate::NodeConfig;

/// The default port of a seed, which is the default port of `listen`.
const PORT: u16 = 4433;
/// The maximum number of seeds.
const SEEDS_MAX: usize = 16;

impl NodeConfig {
    /// The seeds as `host:port`. They may be separated by commas, spaces or line breaks.
    pub fn seeds(&self) -> Vec<String> {
        let words = self.seeds.split(|letter: char| letter == ',' || letter.is_whitespace());
        words.filter(|word| !word.is_empty()).map(with_port).collect()
    }

    pub(crate) fn seed_errors(&self) -> Vec<String> {
        let seeds = self.seeds();
        let mut errors = Vec::new();
        let has_key = !self.cluster_key.as_os_str().is_empty();
        // A member uses its seeds only to find its peers, which needs no key.
        let only_finds_peers = !has_key && !seeds.is_empty() && self.data.join("node.json").exists();
        if seeds.is_empty() == has_key && !only_finds_peers {
            let (missing, set) =
                if seeds.is_empty() { ("seeds", "cluster_key") } else { ("cluster_key", "seeds") };
            errors.push(format!(
                "{missing} is empty: {set} needs it (`fleetline cluster prepare` says how). Remove {set} if the nodes join \
                 with tokens"
            ));
        }
        if seeds.len() > SEEDS_MAX {
            errors.push(format!("seeds: {} are too many, the maximum is {SEEDS_MAX}", seeds.len()));
        }
        if !seeds.is_empty() && self.has_own_pki() && !only_finds_peers {
            errors.push(
                "seeds: can't be combined with tls_authority, where nodes join with a token (`fleetline cluster token`)"
                    .to_owned(),
            );
        }
        errors
    }
}

/// An IPv6 address has its port after the brackets.
fn with_port(seed: &str) -> String {
    let bare = match seed.matches(':').count() {
        0 => true,
        1 => false,
        _ => !seed.starts_with('[') || seed.ends_with(']'),
    };
    match (bare, seed.contains(':') && !seed.starts_with('[')) {
        (true, true) => format!("[{seed}]:{PORT}"),
        (true, false) => format!("{seed}:{PORT}"),
        (false, _) => seed.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All spellings are accepted, and seeds require the options that belong to them.
    #[test]
    fn seeds_as_people_write_them() {
        let read = |seeds: &str| NodeConfig { seeds: seeds.to_owned(), ..NodeConfig::default() };
        let all = ["a:4433", "b:1", "[fd00::1]:4433", "[fd00::2]:7", "[::1]:4433"];
        assert_eq!(read("a, b:1\n fd00::1,,[fd00::2]:7 [::1]").seeds(), all);
        assert_eq!(read(" ").seeds(), Vec::<String>::new());
        let errors = |config: NodeConfig| config.validate().err().map(|errors| errors.0).unwrap_or_default();
        assert!(errors(read("a"))[0].contains("cluster_key is empty"));
        let key = |seeds| NodeConfig { cluster_key: "/key".into(), ..read(seeds) };
        assert!(errors(key(""))[0].contains("seeds is empty"));
        assert_eq!(errors(key("a b c")), Vec::<String>::new());
        let own = NodeConfig {
            tls_authority: "/a".into(),
            tls_certificate: "/c".into(),
            tls_key: "/k".into(),
            ..key("a")
        };
        assert!(errors(own)[0].contains("join with a token"));
        assert!(errors(key(&"a ".repeat(17)))[0].contains("too many"));
        let member = tempfile::tempdir().unwrap();
        std::fs::write(member.path().join("node.json"), "{}").unwrap();
        assert_eq!(errors(NodeConfig { data: member.path().into(), ..read("a") }), Vec::<String>::new());
    }
}
