//! Log levels, and the filters that give modules their own levels.

use crate::InvalidValue;

/// The least severity that is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    /// `trace`.
    Trace,
    /// `debug`.
    Debug,
    /// `info` or `information`.
    Info,
    /// `warn` or `warning`.
    Warn,
    /// `error`.
    Error,
    /// `critical` or `fatal`.
    Critical,
    /// `off` or `none`.
    Off,
}

/// Modules that a filter may name without a level. A name with `_` or `::` is a module too.
const MODULES: [&str; 5] = ["fleetline", "hyper", "openraft", "quinn", "rustls"];

/// Parses the name of a level in any case.
///
/// # Errors
/// Any other text.
pub fn parse_log_level(text: &str) -> Result<LogLevel, InvalidValue> {
    Ok(match text.trim().to_ascii_lowercase().as_str() {
        "trace" => LogLevel::Trace,
        "debug" => LogLevel::Debug,
        "info" | "information" => LogLevel::Info,
        "warn" | "warning" => LogLevel::Warn,
        "error" => LogLevel::Error,
        "critical" | "fatal" => LogLevel::Critical,
        "off" | "none" => LogLevel::Off,
        _ => return Err(InvalidValue::new(text, "a log level: use error, warn, info, debug, trace or off")),
    })
}

/// Parses a filter such as `warning,fleetline_node=debug`, and returns it with the level names of the `tracing` crate.
///
/// # Errors
/// An unknown level. `tracing` would take it for a module, and log nothing else.
pub fn parse_log_filter(text: &str) -> Result<String, InvalidValue> {
    let directives = text.split(',').map(str::trim).filter(|directive| !directive.is_empty());
    Ok(directives.map(directive).collect::<Result<Vec<_>, _>>()?.join(","))
}

fn directive(text: &str) -> Result<String, InvalidValue> {
    match text.rsplit_once('=') {
        // A span such as `[call{id=1}]`, or a module, without a level.
        _ if text.ends_with([']', '=']) => Ok(text.to_owned()),
        None if text.contains(['_', ':']) || MODULES.contains(&text) => Ok(text.to_owned()),
        None => Ok(tracing_level(text)?.to_owned()),
        Some((module, level)) => Ok(format!("{}={}", module.trim(), tracing_level(level.trim())?)),
    }
}

fn tracing_level(text: &str) -> Result<&str, InvalidValue> {
    if matches!(text.as_bytes(), [b'0'..=b'5']) {
        return Ok(text);
    }
    Ok(match parse_log_level(text)? {
        LogLevel::Trace => "trace",
        LogLevel::Debug => "debug",
        LogLevel::Info => "info",
        LogLevel::Warn => "warn",
        LogLevel::Error | LogLevel::Critical => "error",
        LogLevel::Off => "off",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_take_common_level_names_and_refuse_other_words() {
        for (text, expected) in [
            ("warning", "warn"),
            ("Information, fleetline_node = WARNING,", "info,fleetline_node=warn"),
            ("fatal,openraft,fleetline_node,quinn=4", "error,openraft,fleetline_node,quinn=4"),
            ("[call{id=1}],[call{id=2}]=none", "[call{id=1}],[call{id=2}]=off"),
        ] {
            assert_eq!(parse_log_filter(text).unwrap(), expected);
        }
        for text in ["loud", "info,loud", "fleetline_node=loud"] {
            assert!(parse_log_filter(text).unwrap_err().to_string().starts_with("`loud` is not a log level"));
        }
    }
}
