//! Flags and variables of `serve` that are present but empty.
//!
//! An empty value usually comes from a script in which an earlier command failed: `--join "$TOKEN"`. A new node that
//! ignored it would start a separate cluster, which can never be merged with the intended one.
//!
//! - An empty `--join` or `--seeds` is an error for a new node. A member of a cluster needs neither, and only warns.
//! - A token file (`FLEETLINE_JOIN_FILE`) that is empty or missing counts like an empty `--join`.
//! - So does an empty `FLEETLINE_JOIN`, `FLEETLINE_JOIN_FILE` or `FLEETLINE_SEEDS`, unless a token or seeds are given elsewhere.
//! - Other empty flags select the default, with a warning.

use fleetline_cli::CliError;
use fleetline_config::{NodeConfig, variable_value};

use crate::serve::ServeArgs;

/// The variable that holds a join token.
pub const JOIN_VARIABLE: &str = "FLEETLINE_JOIN";

/// The join token: that of the flag, or else that of the variable or of the file that `FLEETLINE_JOIN_FILE` names.
///
/// # Errors
/// When that file is empty or can't be read.
pub fn join_token(
    args: &ServeArgs,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<Option<String>, String> {
    match &args.join {
        Some(token) => Ok(variable_value(token).map(str::to_owned)),
        None => fleetline_saved::secret(JOIN_VARIABLE, variable),
    }
}

/// Returns the warnings to log. `is_member` says whether the data directory already belongs to a cluster.
///
/// # Errors
/// When an empty flag or variable would make the node start a new cluster.
pub fn check(
    args: &ServeArgs,
    config: &NodeConfig,
    is_member: bool,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<Vec<String>, CliError> {
    let is_empty =
        |value: &Option<String>| value.as_deref().is_some_and(|text| variable_value(text).is_none());
    let mut warnings = Vec::new();
    let has_seeds = !config.seeds().is_empty();
    for (flag, is_empty, hint) in [
        ("--join", is_empty(&args.join), "check that `fleetline cluster token` succeeded"),
        ("--seeds", args.seeds.is_some() && !has_seeds, "name the first nodes, like node-1,node-2,node-3"),
    ] {
        if is_empty && !is_member {
            return Err(CliError::Usage(format!(
                "{flag} is empty\nhint: {hint}; to start a new cluster of one node, leave {flag} out"
            )));
        }
        if is_empty {
            warnings.push(format!("{flag} is empty; this node stays in the cluster that it belongs to"));
        }
    }
    let token = join_token(args, &variable);
    match &token {
        Err(error) if is_member => {
            warnings.push(format!("{error}; this node stays in the cluster that it belongs to"))
        }
        Err(error) => return Err(CliError::Usage(error.clone())),
        Ok(_) => {}
    }
    if !is_member && !has_seeds && token == Ok(None) {
        let has_no_items =
            |name: &&str| variable(name).is_some_and(|text| variable_value(&text.replace(',', "")).is_none());
        if let Some(name) =
            [JOIN_VARIABLE, "FLEETLINE_JOIN_FILE", "FLEETLINE_SEEDS"].into_iter().find(has_no_items)
        {
            return Err(CliError::Usage(format!(
                "{name} is set but empty\nhint: give it a value to join a cluster; to start a new cluster of one node, unset it"
            )));
        }
    }
    for (flag, value) in
        [("--advertise", &args.advertise), ("--hub-name", &args.hub_name), ("--zone", &args.zone)]
    {
        if is_empty(value) {
            warnings.push(format!("{flag} is empty, so its default applies"));
        }
    }
    Ok(warnings)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(args: ServeArgs, is_member: bool, set: (&str, &str)) -> Result<Vec<String>, CliError> {
        let config = NodeConfig { seeds: args.seeds.clone().unwrap_or_default(), ..NodeConfig::default() };
        check(&args, &config, is_member, |name| (name == set.0).then(|| set.1.to_owned()))
    }

    fn join(token: &str) -> ServeArgs {
        ServeArgs { join: Some(token.to_owned()), ..ServeArgs::default() }
    }

    fn seeds(list: &str) -> ServeArgs {
        ServeArgs { seeds: Some(list.to_owned()), ..ServeArgs::default() }
    }

    #[test]
    fn an_empty_flag_starts_no_cluster() {
        let flags = || [join(""), join(" \n"), join("\"\""), seeds(""), seeds(" , ")];
        for args in flags() {
            let error = checked(args, false, (JOIN_VARIABLE, "token")).unwrap_err();
            assert!(matches!(&error, CliError::Usage(text) if text.contains("is empty")), "{error}");
        }
        for args in flags() {
            assert_eq!(checked(args, true, ("", "")).unwrap().len(), 1);
        }
    }

    #[test]
    fn an_empty_variable_starts_no_cluster() {
        for name in [JOIN_VARIABLE, "FLEETLINE_SEEDS"] {
            for value in
                ["", "''", " , "].into_iter().filter(|value| name != JOIN_VARIABLE || !value.contains(','))
            {
                let error = checked(ServeArgs::default(), false, (name, value)).unwrap_err().to_string();
                assert!(error.contains(&format!("{name} is set but empty")), "{error}");
            }
            for (args, is_member) in
                [(ServeArgs::default(), true), (join("token"), false), (seeds("a"), false)]
            {
                assert!(checked(args, is_member, (name, "")).unwrap().is_empty());
            }
        }
        assert!(checked(ServeArgs::default(), false, ("", "")).unwrap().is_empty());
    }

    #[test]
    fn the_flag_wins_over_the_variable() {
        let variable = |name: &str| (name == JOIN_VARIABLE).then(|| "\"second\"\n".to_owned());
        assert_eq!(join_token(&join("first"), variable).unwrap().as_deref(), Some("first"));
        assert_eq!(join_token(&ServeArgs::default(), variable).unwrap().as_deref(), Some("second"));
    }

    #[test]
    fn a_missing_token_file_starts_no_cluster() {
        let set = ("FLEETLINE_JOIN_FILE", "/nonexistent/token");
        assert!(checked(ServeArgs::default(), false, set).unwrap_err().to_string().contains(set.1));
        assert_eq!(checked(ServeArgs::default(), true, set).unwrap().len(), 1);
    }
}
