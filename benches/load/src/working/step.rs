//! The steps of the group `working`, in the order in which they are added.

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// No reader.
    Ingest,
    /// A consumer group with one member, or a durable consumer of NATS.
    Group,
    /// A route to a webhook.
    Route,
    /// An alarm rule that no message meets.
    Alarm,
    /// A Python function without outputs.
    Function,
    /// The function sends each message to SignalR clients.
    SignalR,
    /// Further devices update their reported properties.
    Twins,
}

impl Step {
    pub const ALL: [Step; 7] =
        [Step::Ingest, Step::Group, Step::Route, Step::Alarm, Step::Function, Step::SignalR, Step::Twins];

    /// Its part of a case's name.
    pub fn name(self) -> &'static str {
        match self {
            Step::Ingest => "ingest",
            Step::Group => "group",
            Step::Route => "route",
            Step::Alarm => "alarm",
            Step::Function => "function",
            Step::SignalR => "signalr",
            Step::Twins => "twins",
        }
    }
}
