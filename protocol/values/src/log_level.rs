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

/// Rewrites a filter such as `warning,fleetline_node=debug` with the level names of the `tracing` crate. Other words stay, because
/// a word without a level names a module.
pub fn tracing_filter(text: &str) -> String {
    let directive = |text: &str| match text.rsplit_once('=') {
        Some((module, level)) => format!("{}={}", module.trim(), tracing_level(level)),
        None => tracing_level(text).to_owned(),
    };
    text.split(',').filter(|text| !text.trim().is_empty()).map(directive).collect::<Vec<_>>().join(",")
}

fn tracing_level(text: &str) -> &str {
    match parse_log_level(text) {
        Ok(LogLevel::Trace) => "trace",
        Ok(LogLevel::Debug) => "debug",
        Ok(LogLevel::Info) => "info",
        Ok(LogLevel::Warn) => "warn",
        Ok(LogLevel::Error | LogLevel::Critical) => "error",
        Ok(LogLevel::Off) => "off",
        Err(_) => text.trim(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_take_common_level_names_and_keep_modules() {
        for (text, expected) in [
            ("warning", "warn"),
            ("Information, fleetline_node = WARNING,", "info,fleetline_node=warn"),
            ("fatal,openraft,fleetline_node,quinn=4", "error,openraft,fleetline_node,quinn=4"),
            ("[call{id=1}],[call{id=2}]=none", "[call{id=1}],[call{id=2}]=off"),
            ("tokio", "tokio"),
        ] {
            assert_eq!(tracing_filter(text), expected);
        }
    }
}
