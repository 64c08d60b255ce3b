//! Decides which event hub each binding of an app reads or writes. Called by `loading`.
//!
//! The first of these rules that applies counts:
//!
//! 1. A binding whose name and `EntityPath` haven't changed keeps its event hub.
//! 2. The `EntityPath` of its connection string, if the hub knows that name. As in Azure, it overrides the binding's name.
//! 3. The binding's name: the hub itself, an event hub of `topic-streams`, a named stream, or a name that one function of the
//!    app writes and another reads (a private step).
//!
//! With [`Order::NameFirst`], rule 3 comes before rule 2.
//!
//! An unknown event hub rejects the whole app, because its functions would process data that they weren't written for. A
//! disabled function is only left out. A function that can't run is resolved too, so that it has its event hub after its repair.
//!
//! Invariant: no change of the hub, such as a new stream, moves a binding to another event hub. Only a change of the binding
//! or of the app's rules does, or a forced deployment. With [`Order::NameFirst`], a deployment also prefers
//! a new stream to the `EntityPath`.

use std::collections::BTreeSet;

use fleetline_bindings::placement::event_hub;
use fleetline_hub::named_streams::BUILT_IN_STREAM;
use fleetline_hub::settings::HubSettings;
use fleetline_settings::definitions::routing::{BuiltIn, ROUTING};
use fleetline_values::connection_string::field;
use fleetline_values::parse_bool;

use crate::config::spec::FunctionSpec;
use crate::context::Core;
use crate::error::FunctionsError;
use crate::external::connection::{Settings, setting};
use crate::storage::function_metadata::StoredApp;

/// The event hub name that every hub accepts.
pub(super) const TELEMETRY: &str = "messages/events";

/// The app setting that chooses [`Order::NameFirst`].
const NAME_FIRST: &str = "FLEETLINE_EVENT_HUB_NAME_FIRST";

/// Whether a binding's name or the `EntityPath` of its connection string counts, if both exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    /// As in Azure.
    ConnectionFirst,
    /// As in release 0.3.0. Between two named streams, the connection string still decides.
    NameFirst,
}

impl Order {
    /// The order of an app. The classic rules put the name first, unless the setting says otherwise.
    pub(super) fn of(settings: &Settings, has_azure_rules: bool) -> Result<Order, FunctionsError> {
        let is_name_first = settings.get(NAME_FIRST).map_or(Ok(!has_azure_rules), |text| parse_bool(text));
        match is_name_first {
            Ok(true) => Ok(Order::NameFirst),
            Ok(false) => Ok(Order::ConnectionFirst),
            Err(error) => Err(FunctionsError::Invalid(format!("the app setting {NAME_FIRST}: {error}"))),
        }
    }
}

/// The event hubs that a hub has.
#[derive(Clone)]
pub(super) struct EventHubs {
    /// The hub's own names. Its main name comes first.
    names: Vec<String>,
    /// The event hubs of `topic-streams`.
    topics: Vec<String>,
    /// The named streams, in lower case.
    pub(super) streams: BTreeSet<String>,
    /// Clients of the built-in endpoint read the stream `events`.
    pub(super) is_routed: bool,
}

impl EventHubs {
    /// The event hubs that exist now.
    pub(super) fn current(core: &Core) -> EventHubs {
        EventHubs::with_settings(core, &core.devices.settings())
    }

    /// The current streams, and the other event hubs that these settings define.
    pub(super) fn with_settings(core: &Core, settings: &HubSettings) -> EventHubs {
        EventHubs {
            names: core.event_hub_names_in(settings),
            topics: settings.topic_streams.keys().cloned().collect(),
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

    fn is_topic(&self, one: &Use, name: &str) -> bool {
        !one.is_output && self.topics.iter().any(|topic| topic == name)
    }
}

/// What a binding reads or writes.
#[derive(Clone, PartialEq, Eq)]
enum Target {
    Telemetry,
    /// The stream `events`, as the built-in endpoint.
    RoutedEvents,
    Stream(String),
    /// A private step, or an event hub of `topic-streams`. Both are marked records in the device stream.
    Marked(String),
}

impl Target {
    fn name(&self) -> &str {
        match self {
            Target::Telemetry => TELEMETRY,
            Target::RoutedEvents => BUILT_IN_STREAM,
            Target::Stream(name) | Target::Marked(name) => name,
        }
    }
}

/// A binding that names an event hub. Its `name` and `path` are normalized.
#[derive(derive_more::Display)]
#[display("function {function} (binding {binding}) {} event hub", if *is_output { "writes to" } else { "reads" })]
struct Use {
    function: String,
    binding: String,
    is_output: bool,
    is_disabled: bool,
    can_run: bool,
    /// The `eventHubName` as it is written.
    written: String,
    name: String,
    /// The name of the app setting with its connection string.
    connection: Option<String>,
    /// The `EntityPath` of that connection string.
    path: Option<String>,
}

impl Use {
    fn all(specs: &[FunctionSpec], settings: &Settings, hubs: &EventHubs) -> Vec<Use> {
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

struct Resolver<'a> {
    hubs: &'a EventHubs,
    order: Order,
    /// The names of the bindings may differ from those of the previous app.
    may_be_renamed: bool,
    uses: Vec<Use>,
    previous: Vec<(Use, Target)>,
}

impl Resolver<'_> {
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

    fn fresh(&self, one: &Use) -> Option<Target> {
        match self.order {
            Order::ConnectionFirst => self.by_connection(one).or_else(|| self.by_name(one)),
            Order::NameFirst => self.name_first(one),
        }
    }

    fn name_first(&self, one: &Use) -> Option<Target> {
        match (self.by_name(one), self.by_connection(one)) {
            (Some(Target::Stream(_)), path @ Some(Target::Stream(_)))
            | (Some(Target::Telemetry), path @ Some(Target::RoutedEvents)) => path,
            (_, path @ Some(Target::Stream(_))) if one.written.trim().is_empty() => path,
            (named, path) => named.or(path),
        }
    }

    /// The previous target of a binding that hasn't changed. A function has one trigger, whatever its parameter is called.
    fn kept(&self, one: &Use) -> Option<Target> {
        let (before, target) = self.previous.iter().find(|(before, _)| {
            before.function == one.function
                && (before.binding == one.binding || !one.is_output)
                && before.is_output == one.is_output
        })?;
        // A name that the connection string has overridden isn't stored. It matters only if it comes first, and may have changed.
        let was_overridden = *target == Target::RoutedEvents
            || (one.path.as_ref() == Some(&before.name) && !self.would_loop(one));
        let name_matters = self.order == Order::NameFirst && self.may_be_renamed;
        let has_same_name = before.name == one.name || (was_overridden && !name_matters);
        (before.path == one.path && has_same_name).then(|| target.clone())
    }

    /// An output that just shares a trigger's connection to the hub isn't meant to feed that trigger.
    fn would_loop(&self, one: &Use) -> bool {
        one.is_output
            && one.path.as_deref() == Some(TELEMETRY)
            && self.uses.iter().any(|other| !other.is_output && other.connection == one.connection)
    }

    fn by_connection(&self, one: &Use) -> Option<Target> {
        match one.path.as_deref().filter(|_| !self.would_loop(one))? {
            TELEMETRY if self.hubs.is_routed && !one.is_output => Some(Target::RoutedEvents),
            path => self.of_hub(one, path),
        }
    }

    fn by_name(&self, one: &Use) -> Option<Target> {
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
        let overriding = |one: &Use| self.by_connection(one).filter(|_| self.order == Order::ConnectionFirst);
        let is_free =
            |one: &Use| self.kept(one).or_else(|| overriding(one)).is_none_or(|other| other == step);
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
        let remedy = if self.order == Order::ConnectionFirst && self.name_first(one).as_ref() == Some(&named)
        {
            format!("set the app setting {NAME_FIRST}=true")
        } else {
            "remove the EntityPath".to_owned()
        };
        Some(format!(
            "{one} {name:?} instead of {:?}, because the EntityPath of its connection string overrides the name; to use the \
             name, {remedy}",
            named.name()
        ))
    }
}

/// Writes the event hub of each binding of `specs` into `stored`, and returns warnings. `previous` is the app that this one
/// replaces, with its settings. Without `has_new_code`, it is the same version.
///
/// # Errors
/// When an enabled function names an unknown event hub.
pub(super) fn resolve(
    stored: &mut StoredApp,
    specs: &[FunctionSpec],
    settings: &Settings,
    hubs: &EventHubs,
    order: Order,
    previous: Option<(&StoredApp, &Settings)>,
    has_new_code: bool,
) -> Result<Vec<String>, FunctionsError> {
    let previous = previous.into_iter().flat_map(|(before, settings)| {
        let uses =
            Use::all(&FunctionSpec::all(before.functions(), settings, &BTreeSet::new()), settings, hubs);
        uses.into_iter().map(move |one| {
            let target = one.target_in(before);
            (one, target)
        })
    });
    let mut bindings = stored.functions().into_iter().flat_map(|(function, _)| function.bindings);
    let may_be_renamed = has_new_code
        || bindings.any(|binding| binding.text("eventHubName").is_some_and(|name| name.contains('%')));
    let uses = Use::all(specs, settings, hubs);
    let resolver = Resolver { hubs, order, may_be_renamed, uses, previous: previous.collect() };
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
            stored.set_event_hub(&one.function, &one.binding, target.name());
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
         function of the app writes and another function reads. The EntityPath of a connection string overrides the name, \
         unless the app has the setting {NAME_FIRST}=true. \
         To read the hub's telemetry under another name, set the app setting that the trigger's `connection` names to \
         the output of `fleetline connection-string --policy service --event-hubs`",
        unknown.join("; ")
    )))
}

#[cfg(test)]
mod tests;
