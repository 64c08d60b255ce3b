//! `fleetline functions start`: runs a function app under development on a local node.
//!
//! The node is a normal node with its own data directory. The app runs as if it were deployed, and is reloaded when a file
//! changes. The logs of functions and workers go to standard output.

use std::sync::Arc;

use fleetline_cli::{CliError, StartArgs, app_name_of};
use fleetline_config::FrontListen;
use fleetline_functions::KeptLine;
use fleetline_node::Node;
use fleetline_telemetry::{LogFormat, Metrics, init_logs};

use crate::serve::ServeArgs;
use crate::{failed, free_ports};

/// Runs the app until Ctrl-C.
pub async fn run(args: &StartArgs) -> Result<(), CliError> {
    if !args.folder.join("host.json").is_file() {
        return Err(CliError::Failed(format!(
            "{} is not a function app: it has no host.json\nhint: name the app's directory; the smallest host.json is \
             {{\"version\": \"2.0\"}}",
            args.folder.display()
        )));
    }
    let app = match &args.app {
        Some(app) => app.clone(),
        None => app_name_of(&args.folder)?,
    };
    init_logs("warn,openraft=error", LogFormat::Text).map_err(failed)?;
    let metrics = Metrics::install().map_err(failed)?;
    let serve = ServeArgs {
        data: Some(args.data.clone()),
        http_plain_listen: Some(FrontListen::At(args.listen)),
        workers: args.workers.clone(),
        ..ServeArgs::default()
    };
    let mut config = serve.to_config()?;
    let reserved_ports = free_ports::reserve(&mut config)?;
    let listen = if let FrontListen::At(address) = config.http_plain_listen { address } else { args.listen };
    let mut node = Node::start(config, metrics).await.map_err(failed)?;
    drop(reserved_ports);
    let Some(functions) = node.functions() else {
        node.shutdown().await;
        return Err(CliError::Usage(
            "functions are off in this node's configuration (`functions = false`)".to_owned(),
        ));
    };
    println!("{app} runs from {}; press Ctrl-C to stop", args.folder.display());
    println!("functions with HTTP triggers: http://{listen}/apps/{app}/api/…");
    if args.workers.is_none() {
        println!(
            "functions in Python, Node and other languages need --workers with the directory from `fleetline \
             functions workers install`"
        );
    }
    let running = functions.run_local(&app, args.folder.clone(), Arc::new(print));
    let outcome = tokio::select! {
        ended = running => ended.map_err(failed),
        error = node.wait() => Err(failed(error)),
        _ = tokio::signal::ctrl_c() => Ok(()),
    };
    node.shutdown().await;
    outcome
}

/// Prints `12:31:45 warning alarm: text`, without terminal control characters.
fn print(line: &KeptLine) {
    println!("{}", shown(line));
}

fn shown(line: &KeptLine) -> String {
    let seconds = line.at_ms / 1000 % 86_400;
    let hour = seconds / 3600;
    let minute = seconds / 60 % 60;
    let second = seconds % 60;
    let function = if line.function.is_empty() { "host" } else { line.function.as_str() };
    let text = fleetline_saved::escape::indented(&line.message);
    format!("{hour:02}:{minute:02}:{second:02} {:<11} {function}: {text}", line.level)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines() {
        let line = KeptLine {
            number: 1,
            at_ms: 1_533_099_600_000,
            node: 1,
            function: String::new(),
            level: "warning".to_owned(),
            invocation: None,
            message: "a\u{1b}[2Jb".to_owned(),
        };
        assert_eq!(shown(&line), "05:00:00 warning     host: a\\u001b[2Jb");
        assert!(shown(&KeptLine { function: "alarm".to_owned(), ..line }).contains(" alarm: "));
    }
}
