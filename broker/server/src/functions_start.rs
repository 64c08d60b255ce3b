//! `fleetline functions start`: runs a function app under development on a local node.
//!
//! The node is a normal node with its own data directory. The app runs as if it were deployed, and is reloaded when a file
//! changes. The logs of functions and workers go to standard output.

mod tools;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use clap::ArgMatches;
use fleetline_cli::{CliError, ContextArgs, StartArgs, Starting, app_name_of, output, simulate_device};
use fleetline_config::{FrontListen, NodeConfig};
use fleetline_functions::{KeptLine, LocalOptions};
use fleetline_node::Node;
use fleetline_telemetry::{LogFormat, Metrics, init_logs};
use fleetline_workers::Language;

use self::tools::VirtualEnv;
use crate::serve::ServeArgs;
use crate::signals::StopSignals;
use crate::{command_line, failed, free_ports, workers_install};

/// The default of `--workers`, in the data directory. An installation replaces directories in it and makes it readable for all
/// users, so neither the node nor a project may use this name.
const WORKERS_FOLDER: &str = "installed-workers";
/// The device of `--simulate`.
const SIMULATED_DEVICE: &str = "simulated-1";

/// Runs the app until Ctrl-C.
pub async fn run(args: &StartArgs, matches: &ArgMatches) -> Result<(), CliError> {
    if !args.folder.join("host.json").is_file() {
        return Err(CliError::Failed(format!(
            "{} is not a function app: it has no host.json\nhint: name the app's directory, or create an app with \
             `fleetline functions new`",
            args.folder.display()
        )));
    }
    let app = match &args.app {
        Some(app) => app.clone(),
        None => app_name_of(&args.folder)?,
    };
    let language = workers_install::language_of(&args.folder);
    let python = VirtualEnv::find(&args.folder).filter(|_| language == Some(Language::Python));
    let (settings, debug_port) = tools::runtime_settings(args, language, python.as_ref())?;
    let mut config = node_config(args, listen_address(args.listen, matches))?;
    if config.workers.as_os_str().is_empty() {
        config.workers = std::path::absolute(config.data.join(WORKERS_FOLDER))?;
        if let Some(language) = language.filter(workers_install::has_worker) {
            let interpreter = python.as_ref().map(|python| python.root.join("bin/python"));
            workers_install::install_language(
                &config.workers,
                language,
                interpreter,
                output::for_child(std::io::stdout()),
            )
            .await?;
        }
    }
    init_logs("warn,openraft=error", LogFormat::Text).map_err(failed)?;
    let metrics = Metrics::install().map_err(failed)?;
    let reserved_ports = free_ports::reserve(&mut config)?;
    let listen = if let FrontListen::At(address) = config.http_plain_listen { address } else { args.listen };
    let options = LocalOptions {
        python_packages: python.as_ref().map(|python| python.packages.clone()),
        settings,
        is_debugged: args.debug,
        is_key_optional: listen.ip().is_loopback() && config.proxies.is_empty() && !args.require_keys,
        origin: Some(origin(listen)),
    };
    let context = ContextArgs { context: config.data.join("client") };
    let starting = Starting::announce(&config.data);
    let mut stop = StopSignals::install()?;
    let Some(started) = stop.interrupt(Node::start(config, metrics)).await else { return Ok(()) };
    let mut node = started.map_err(failed)?;
    drop(reserved_ports);
    let Some(functions) = node.functions() else {
        node.shutdown().await;
        return Err(CliError::Usage(
            "functions are off in this node's configuration (`functions = false`)".to_owned(),
        ));
    };
    let ready = node.ready();
    let running = async {
        // An app's event hubs depend on the hub's streams and settings, which a node knows only when it is ready.
        ready.await;
        drop(starting);
        output::print(&format!("{app} runs from {}; press Ctrl-C to stop", args.folder.display()));
        if let Some(python) = &python {
            output::print(&format!("virtual environment: {}", python.root.display()));
        }
        if let Some(port) = debug_port {
            output::print(&format!("attach your debugger to 127.0.0.1:{port}"));
        }
        if options.is_key_optional {
            output::print(&format!("programs on this machine need no function key at {}", origin(listen)));
        }
        print_ports(&context);
        tokio::select! {
            ended = functions.run_local(&app, args.folder.clone(), options, Arc::new(print)) => ended,
            never = simulate(&context), if args.simulate => match never {},
        }
    };
    let outcome = tokio::select! {
        ended = running => ended.map_err(failed),
        error = node.wait() => Err(failed(error)),
        () = stop.received() => Ok(()),
    };
    node.shutdown().await;
    outcome
}

/// Sends the telemetry of `--simulate`. The app keeps running if that fails, for example because the user has disabled the device.
async fn simulate(context: &ContextArgs) -> Infallible {
    output::print(&format!("the device {SIMULATED_DEVICE} sends a temperature every second"));
    if let Err(error) = simulate_device(context, SIMULATED_DEVICE).await {
        output::progress(format!("warning: the simulated device has stopped: {error}"));
    }
    std::future::pending().await
}

/// Only the default of `--listen` moves to another port if it is taken.
fn listen_address(listen: SocketAddr, matches: &ArgMatches) -> SocketAddr {
    if command_line::lacks(matches, "listen") {
        return free_ports::first_free(listen.ip(), listen.port()..listen.port() + 10);
    }
    listen
}

/// The node's options, with other ports in place of the default ports that can't be opened.
fn node_config(args: &StartArgs, listen: SocketAddr) -> Result<NodeConfig, CliError> {
    let serve = ServeArgs {
        data: Some(args.data.clone()),
        http_plain_listen: Some(FrontListen::At(listen)),
        https_listen: args.https_listen.map(FrontListen::At),
        workers: args.workers.clone(),
        ..ServeArgs::default()
    };
    serve.to_config_with(|config, given| free_ports::avoid_taken(config, given))
}

fn origin(listen: SocketAddr) -> String {
    if listen.ip() == std::net::Ipv4Addr::LOCALHOST || listen.ip().is_unspecified() {
        format!("http://localhost:{}", listen.port())
    } else {
        format!("http://{listen}")
    }
}

/// Prints where devices connect, because the ports may differ from the defaults.
fn print_ports(context: &ContextArgs) {
    let Ok(hub) = crate::ready::hub_json(context) else { return };
    let names = [("HTTPS", "https"), ("MQTT", "mqtt"), ("AMQP", "amqp"), ("Kafka", "kafka")];
    let ports = names
        .into_iter()
        .filter_map(|(protocol, name)| Some(format!("{protocol} {}", hub["publicPorts"][name].as_u64()?)));
    output::print(&format!("the hub's ports: {}", ports.collect::<Vec<_>>().join(", ")));
}

/// Prints `12:31:45 warning alarm: text`, without terminal control characters.
fn print(line: &KeptLine) {
    output::print(&shown(line));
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
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn only_the_default_address_moves() {
        // Not 127.0.0.1, where a developer's own app may listen.
        let taken = SocketAddr::from(([127, 0, 70, 71], 7071));
        let _listener = std::net::TcpListener::bind(taken);
        let chosen = |line: &str| {
            listen_address(taken, &crate::Arguments::command().try_get_matches_from(line.split(' ')).unwrap())
        };
        assert_ne!(chosen("fleetline functions start"), taken);
        assert_eq!(chosen("fleetline functions start --listen 127.0.0.1:7071"), taken);
    }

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
