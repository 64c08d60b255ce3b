//! Prints the options with their descriptions, for `--print-config` and the manual.

use crate::{NodeConfig, descriptions};

/// The help for one option.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OptionHelp {
    /// Its name.
    pub name: &'static str,
    /// Its default, in TOML syntax.
    pub default: String,
    /// Its meaning, and the effects of a value that is too low or too high.
    pub meaning: &'static str,
}

impl NodeConfig {
    /// All options, in the order in which they are printed.
    pub fn options() -> Vec<OptionHelp> {
        let defaults = Self::defaults();
        let default = |name: &str| defaults.get(name).map(toml::Value::to_string).unwrap_or_default();
        let help = |(name, meaning): &(&'static str, &'static str)| OptionHelp {
            name,
            default: default(name),
            meaning,
        };
        descriptions::MEANINGS.iter().map(help).collect()
    }

    /// The whole configuration as valid TOML. Each option has its description, and its default if it was changed.
    pub fn effective(&self) -> String {
        let values = toml::Table::try_from(self).unwrap_or_default();
        let defaults = Self::defaults();
        let mut text = String::from(
            "# Options of a fleetline node. Flags override FLEETLINE_* variables, which override this file.\n",
        );
        for (key, meaning) in descriptions::MEANINGS {
            let (Some(value), Some(default)) = (values.get(*key), defaults.get(*key)) else {
                continue;
            };
            let origin = if value == default { "default".to_owned() } else { format!("default: {default}") };
            text.push_str(&format!("\n# {meaning} ({origin})\n{key} = {value}\n"));
        }
        text
    }
}
