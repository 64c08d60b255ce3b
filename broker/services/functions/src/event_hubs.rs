//! Decides which event hub each binding of an app reads or writes. Called by `loading`.
//!
//! The first of these rules that applies counts:
//!
//! 1. A binding whose name and `EntityPath` haven't changed keeps its event hub.
//! 2. The `EntityPath` of its connection string, if the hub knows that name. As in Azure, it overrides the binding's name.
//! 3. The binding's name: the hub itself, an event hub of `topic-streams`, a named stream, or a name that one function of the
//!    app writes and another reads (a private step).
//!
//! An unknown event hub rejects the whole app, because its functions would process data that they weren't written for. A
//! disabled function is only left out. A function that can't run is resolved too, so that it has its event hub after its repair.
//!
//! Invariant: no change of the hub, such as a new stream, moves a binding to another event hub. Only a change of the binding
//! does, or a forced deployment.

use std::collections::BTreeSet;

use fleetline_bindings::placement::event_hub;
use fleetline_hub::named_streams::BUILT_IN_STREAM;
use fleetline_hub::settings::HubSettings;
use fleetline_settings::definitions::routing::{BuiltIn, ROUTING};
use fleetline_settings::definitions::topic_streams::TOPIC_STREAMS;
use fleetline_values::connection_string::field;

use crate::config::spec::FunctionSpec;
use crate::context::Core;
use crate::error::FunctionsError;
use crate::external::connection::{Settings, setting};
use crate::storage::function_metadata::StoredApp;

/// The event hub name that every hub accepts.
pub(crate) const TELEMETRY: &str = "messages/events";

/// The event hubs that a hub has.
#[derive(Clone)]
pub(crate) struct EventHubs {
    /// The hub's own names. Its main name comes first.
    names: Vec<String>,
    /// The event hubs of `topic-streams`.
    topics: Vec<String>,
    /// The named streams, in lower case.
    pub(crate) streams: BTreeSet<String>,
    /// Clients of the built-in endpoint read the stream `events`.
    pub(crate) is_routed: bool,
}

impl EventHubs {
    /// The event hubs that exist now.
    pub(crate) fn current(core: &Core) -> EventHubs {
        EventHubs::with_settings(core, &core.devices.settings())
    }

    /// The current streams, and the other event hubs that these settings define.
    pub(crate) fn with_settings(core: &Core, settings: &HubSettings) -> EventHubs {
        EventHubs {
            names: core.event_hub_names_in(settings),
            topics: settings.get(&TOPIC_STREAMS).keys().cloned().collect(),
            streams: core.stream_names(),
            is_routed: settings.get(&ROUTING).built_in == BuiltIn::Routed,
        }
    }

    /// The name in lower case; each name of the hub itself is [`TELEMETRY`].
    fn normalize(&self, name: &str) -> String {
        let is_own = |name: &String| self.names.iter().any(|own| own.eq_ignore_ascii_case(name));
        event_hub(name, "").filter(|name| !is_own(name)).unwrap_or_else(|| TELEMETRY.to_owned())
    }

    /// The hub creates the stream `events` a moment after the built-in endpoint has become routed.
    fn has_stream(&self, name: &str) -> bool {
        self.streams.contains(name) || (self.is_routed && name == BUILT_IN_STREAM)
    }

    pub(crate) fn is_topic(&self, one: &Use, name: &str) -> bool {
        !one.is_output && self.topics.iter().any(|topic| topic == name)
    }
}

/// What a binding reads or writes.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Target {
    Telemetry,
    /// The stream `events`, as the built-in endpoint.
    RoutedEvents,
    Stream(String),
    /// A private step, or an event hub of `topic-streams`. Both are marked records in the device stream.
    Marked(String),
}

impl Target {
    pub(crate) fn name(&self) -> &str {
        match self {
            Target::Telemetry => TELEMETRY,
            Target::RoutedEvents => BUILT_IN_STREAM,
            Target::Stream(name) | Target::Marked(name) => name,
        }
    }
}

/// A binding that names an event hub. Its `name` and `path` are normalized.
#[derive(Clone, derive_more::Display)]
#[display("function {function} (binding {binding}) {} event hub", if *is_output { "writes to" } else { "reads" })]
pub(crate) struct Use {
    pub(crate) function: String,
    pub(crate) binding: String,
    pub(crate) is_output: bool,
    is_disabled: bool,
    can_run: bool,
    /// The `eventHubName` as it is written.
    pub(crate) written: String,
    pub(crate) name: String,
    /// The name of the app setting with its connection string.
    connection: Option<String>,
    /// The `EntityPath` of that connection string.
    path: Option<String>,
}

/// Bindings with their event hubs.
pub(crate) type Targets = Vec<(Use, Target)>;

impl Use {
    pub(crate) fn all(specs: &[FunctionSpec], settings: &Settings, hubs: &EventHubs) -> Vec<Use> {
        let mut uses = Vec::new();
        for spec in specs {
            for binding in &spec.metadata.bindings {
                let is_output = binding.is("eventHub") && binding.is_output();
                let written = binding.text("eventHubName").unwrap_or_default();
                // The value of an expression isn't known until the function runs.
                if !(is_output || binding.is("eventHubTrigger")) || written.contains('{') {
                    continue;
                }
                let connection = binding.text("connection");
                let path = connection.and_then(|name| field(setting(settings, name)?, "EntityPath"));
                uses.push(Use {
                    function: spec.name.clone(),
                    binding: binding.name.clone(),
                    is_output,
                    is_disabled: spec.disabled,
                    can_run: spec.trigger.is_ok(),
                    written: written.to_owned(),
                    name: hubs.normalize(written),
                    connection: connection.map(str::to_owned),
                    path: path.map(|path| hubs.normalize(path)),
                });
            }
        }
        uses
    }

    /// The same binding with a connection that has no `EntityPath`.
    pub(crate) fn without_path(&self) -> Use {
        Use { path: None, ..self.clone() }
    }

    /// The target of a binding that `stored` has resolved.
    fn target_in(&self, stored: &StoredApp) -> Target {
        let is_built_in = stored.reads_routed_events && self.path.as_deref() == Some(TELEMETRY);
        match self.name.as_str() {
            TELEMETRY => Target::Telemetry,
            BUILT_IN_STREAM if is_built_in && !self.is_output => Target::RoutedEvents,
            name if stored.named_streams.contains(name) => Target::Stream(name.to_owned()),
            name => Target::Marked(name.to_owned()),
        }
    }
}

/// Finds the event hubs of an app's bindings.
pub(crate) struct Resolver<'a> {
    hubs: &'a EventHubs,
    uses: Vec<Use>,
    previous: Targets,
}

impl<'a> Resolver<'a> {
    pub(crate) fn new(hubs: &'a EventHubs, uses: Vec<Use>, previous: Targets) -> Resolver<'a> {
        Resolver { hubs, uses, previous }
    }

    fn target(&self, one: &Use) -> Option<Target> {
        match self.kept(one) {
            Some(Target::Stream(name)) if !self.hubs.has_stream(&name) && !one.is_disabled => None,
            Some(Target::Marked(name)) if !self.is_step(&name) && !self.hubs.is_topic(one, &name) => {
                self.fresh(one)
            }
            Some(kept) => Some(kept),
            None => self.fresh(one),
        }
    }

    /// The event hub that the binding would have in a new app.
    pub(crate) fn fresh(&self, one: &Use) -> Option<Target> {
        self.by_connection(one).or_else(|| self.by_name(one))
    }

    /// The previous target of a binding that hasn't changed. A function has one trigger, whatever its parameter is called.
    fn kept(&self, one: &Use) -> Option<Target> {
        let is_unchanged = |(before, target): &&(Use, Target)| {
            // A name that the connection string has overridden isn't stored.
            let was_overridden = *target == Target::RoutedEvents
                || (one.path.as_ref() == Some(&before.name) && !self.would_loop(one));
            before.function == one.function
                && (before.binding == one.binding || !one.is_output)
                && before.is_output == one.is_output
                && before.path == one.path
                && (before.name == one.name || was_overridden)
        };
        self.previous.iter().find(is_unchanged).map(|(_, target)| target.clone())
    }

    /// An output that just shares a trigger's connection to the hub isn't meant to feed that trigger.
    fn would_loop(&self, one: &Use) -> bool {
        one.is_output
            && one.path.as_deref() == Some(TELEMETRY)
            && self.uses.iter().any(|other| !other.is_output && other.connection == one.connection)
    }

    pub(crate) fn by_connection(&self, one: &Use) -> Option<Target> {
        match one.path.as_deref().filter(|_| !self.would_loop(one))? {
            TELEMETRY if self.hubs.is_routed && !one.is_output => Some(Target::RoutedEvents),
            path => self.of_hub(one, path),
        }
    }

    pub(crate) fn by_name(&self, one: &Use) -> Option<Target> {
        let step = self.is_step(&one.name).then(|| Target::Marked(one.name.clone()));
        // A function that joins an existing step stays in that step, even if a stream has its name by now.
        let existing = step.clone().filter(|step| self.previous.iter().any(|(_, target)| target == step));
        existing.or_else(|| self.of_hub(one, &one.name)).or(step)
    }

    /// The hub's event hub with this name.
    fn of_hub(&self, one: &Use, name: &str) -> Option<Target> {
        if name == TELEMETRY {
            Some(Target::Telemetry)
        } else if self.hubs.is_topic(one, name) {
            Some(Target::Marked(name.to_owned()))
        } else {
            self.hubs.has_stream(name).then(|| Target::Stream(name.to_owned()))
        }
    }

    /// Whether one function writes this name and another reads it, and neither binding means something else.
    fn is_step(&self, name: &str) -> bool {
        let step = Target::Marked(name.to_owned());
        let is_free =
            |one: &Use| self.kept(one).or_else(|| self.by_connection(one)).is_none_or(|other| other == step);
        let (writers, readers): (Vec<&Use>, Vec<&Use>) =
            self.uses.iter().filter(|one| one.name == name && is_free(one)).partition(|one| one.is_output);
        writers.iter().any(|writer| readers.iter().any(|reader| reader.function != writer.function))
    }

    /// Explains a target that the binding doesn't suggest.
    fn warning(&self, one: &Use, target: &Target) -> Option<String> {
        let differing = |other: Option<Target>| other.filter(|other| other.name() != target.name());
        let name = target.name();
        if let Some(fresh) = differing(self.fresh(one)) {
            let fresh = fresh.name();
            return Some(format!(
                "{one} {name:?} as before; `fleetline functions deploy --force` moves it to {fresh:?}"
            ));
        }
        let named = differing(self.by_name(one)).filter(|_| !one.written.is_empty())?;
        Some(format!(
            "{one} {name:?} instead of {:?}, because the EntityPath of its connection string overrides the name; to use the \
             name, remove the EntityPath",
            named.name()
        ))
    }
}

/// The event hubs of the bindings of a resolved version, which comes with its settings.
pub(crate) fn targets(version: Option<(&StoredApp, &Settings)>, hubs: &EventHubs) -> Targets {
    let Some((stored, settings)) = version else { return Vec::new() };
    let specs = FunctionSpec::all(stored.functions(), settings, &BTreeSet::new());
    let with_target = |one: Use| {
        let target = one.target_in(stored);
        (one, target)
    };
    Use::all(&specs, settings, hubs).into_iter().map(with_target).collect()
}

/// Writes the event hub of each binding of `specs` into `stored`, and returns warnings. A binding that is unchanged in `previous`
/// keeps its event hub.
///
/// # Errors
/// When an enabled function names an unknown event hub.
pub(crate) fn resolve(
    stored: &mut StoredApp,
    specs: &[FunctionSpec],
    settings: &Settings,
    hubs: &EventHubs,
    previous: Targets,
) -> Result<Vec<String>, FunctionsError> {
    let resolver = Resolver::new(hubs, Use::all(specs, settings, hubs), previous);
    let own = hubs.names.first().map_or("", String::as_str);
    let (mut unknown, mut warnings) = (Vec::new(), Vec::new());
    for one in &resolver.uses {
        let Some(target) = resolver.target(one) else {
            if !one.can_run {
                continue;
            }
            let kept = resolver.kept(one);
            let text = format!("{one} {:?}", kept.as_ref().map_or(one.name.as_str(), Target::name));
            if one.is_disabled {
                stored.leave_out(
                    &one.function,
                    format!("{text}, which didn't exist when the app was deployed"),
                );
            } else {
                unknown.push(text);
            }
            continue;
        };
        warnings.extend(resolver.warning(one, &target));
        // The code that reads and writes records knows only the main name of the hub.
        if event_hub(&one.written, own).as_deref().unwrap_or(TELEMETRY) != target.name() {
            stored.set_property(&one.function, &one.binding, "eventHubName", target.name());
        }
        stored.reads_routed_events |= target == Target::RoutedEvents;
        if matches!(target, Target::Stream(_) | Target::RoutedEvents) {
            stored.named_streams.insert(target.name().to_owned());
        }
    }
    if unknown.is_empty() {
        return Ok(warnings);
    }
    Err(FunctionsError::Invalid(format!(
        "{}, which isn't there: the hub's telemetry is in {TELEMETRY:?}, also called {own:?}; any other name must be a named \
         stream (`fleetline stream create NAME`), an event hub of the hub setting topic-streams, or a name that one \
         function of the app writes and another function reads. The EntityPath of a connection string overrides the name. \
         To read the hub's telemetry under another name, set the app setting that the trigger's `connection` names to \
         the output of `fleetline connection-string --policy service --event-hubs`",
        unknown.join("; ")
    )))
}

#[cfg(test)]
mod tests;
