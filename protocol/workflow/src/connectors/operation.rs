//! Which operations of Azure's connectors each kind of connection serves.
//!
//! A path is matched by its segments. The checks pass a path that still contains `@{…}`, and a call passes the evaluated
//! path. Both give the same result as long as expressions stand only for arguments, such as the name of a queue.

use serde::Serialize;

use super::connection::ConnectionKind;
use super::field::Field;

/// An operation, as a definition names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation<'a> {
    /// `ApiConnection` or `ApiConnectionWebhook`.
    Managed {
        /// `inputs.method`. It is ignored for a webhook.
        method: &'a str,
        /// `inputs.path`.
        path: &'a str,
    },
    /// `ServiceProvider`, with its `operationId`.
    BuiltIn(&'a str),
}

/// Where a definition uses an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// As its trigger.
    Trigger,
    /// In an action that ends with the response.
    Action,
    /// In an `ApiConnectionWebhook` action, which waits for a callback.
    WebhookAction,
}

/// The form in which a trigger of a `stream` connection presents a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiveShape {
    /// One message of the managed Service Bus connector.
    ServiceBus,
    /// An array of such messages.
    ServiceBusBatch,
    /// An array of messages of the built-in Service Bus connector.
    ServiceBusBuiltIn,
    /// An array of events of the managed Event Hubs connector.
    EventHubs,
    /// An array of events of the built-in Event Hubs connector.
    EventHubsBuiltIn,
}

/// The hub's implementation of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Served {
    /// Sends a mail.
    Mail,
    /// Sends a mail with a link for each option.
    Approval,
    /// Posts a chat message.
    Chat,
    /// Appends records to a stream.
    Send,
    /// Succeeds without an effect, because records have no locks.
    Settle,
    /// Starts a run for each telemetry record.
    Receive(ReceiveShape),
    /// Passes the operation to a function or URL.
    Forward,
    /// Starts a run for each request to the trigger's URL.
    Request,
}

/// In a path, `*` is one segment and `**` is any number of segments.
const MANAGED: &[(&str, &str, Served)] = &[
    ("post", "Mail", Served::Mail),
    ("post", "v2/Mail", Served::Mail),
    ("post", "v3/mail/send", Served::Mail),
    ("post", "v4/mail/send", Served::Mail),
    ("post", "**/SharedMailbox/Mail", Served::Mail),
    ("post", "SendEmail", Served::Mail),
    ("post", "SendEmailV2", Served::Mail),
    ("post", "SendEmailV3", Served::Mail),
    ("post", "api/mail.send.json", Served::Mail),
    ("post", "approvalmail/$subscriptions", Served::Approval),
    ("post", "mailwithoptions/$subscriptions", Served::Approval),
    ("post", "**/chat.postMessage", Served::Chat),
    ("post", "*/teams/conversation/message/poster/**", Served::Chat),
    ("post", "flowbot/actions/notification/**", Served::Chat),
    ("post", "**/teams/*/channels/*/messages", Served::Chat),
    ("post", "*/messages", Served::Send),
    ("post", "*/messages/batch", Served::Send),
    ("post", "*/events", Served::Send),
    ("post", "*/events/batch", Served::Send),
    ("delete", "**/messages/complete", Served::Settle),
    ("post", "**/messages/renewlock", Served::Settle),
    ("get", "**/messages/head/**", Served::Receive(ReceiveShape::ServiceBus)),
    ("get", "**/messages/batch/head/**", Served::Receive(ReceiveShape::ServiceBusBatch)),
    ("get", "*/events/batch/head", Served::Receive(ReceiveShape::EventHubs)),
];

/// The names are without a version suffix.
const BUILT_IN: &[(&str, Served)] = &[
    ("sendEmail", Served::Mail),
    ("sendMessage", Served::Send),
    ("sendMessages", Served::Send),
    ("sendEvent", Served::Send),
    ("sendEvents", Served::Send),
    ("completeMessage", Served::Settle),
    ("completeQueueMessage", Served::Settle),
    ("completeTopicMessage", Served::Settle),
    ("renewLockQueueMessage", Served::Settle),
    ("renewLockTopicMessage", Served::Settle),
    ("receiveQueueMessages", Served::Receive(ReceiveShape::ServiceBusBuiltIn)),
    ("receiveTopicMessages", Served::Receive(ReceiveShape::ServiceBusBuiltIn)),
    ("peekLockQueueMessages", Served::Receive(ReceiveShape::ServiceBusBuiltIn)),
    ("peekLockTopicMessages", Served::Receive(ReceiveShape::ServiceBusBuiltIn)),
    ("receiveEvents", Served::Receive(ReceiveShape::EventHubsBuiltIn)),
];

impl Served {
    fn applies_to(self, kind: ConnectionKind, usage: Usage) -> bool {
        matches!(
            (self, kind, usage),
            (Served::Mail, ConnectionKind::Smtp, Usage::Action)
                | (Served::Approval, ConnectionKind::Smtp, Usage::WebhookAction)
                | (Served::Chat, ConnectionKind::Chat, Usage::Action)
                | (Served::Send | Served::Settle, ConnectionKind::Stream, Usage::Action)
                | (Served::Receive(_), ConnectionKind::Stream, Usage::Trigger)
        )
    }
}

impl ConnectionKind {
    /// The implementation of an operation by a connection of this kind, or `None` if it doesn't serve the operation.
    ///
    /// `function` and `url` serve triggers as `request` does, because a definition often uses one connection for its
    /// trigger and for its actions.
    pub fn serves(self, operation: Operation<'_>, usage: Usage) -> Option<Served> {
        match (self, usage, operation) {
            (Self::Function | Self::Url | Self::Request, Usage::Trigger, _) => Some(Served::Request),
            (Self::Function | Self::Url, _, _) => Some(Served::Forward),
            (_, _, Operation::BuiltIn(id)) => {
                let id = id.strip_suffix("V2").unwrap_or(id);
                let (_, served) = BUILT_IN.iter().find(|(name, _)| name.eq_ignore_ascii_case(id))?;
                served.applies_to(self, usage).then_some(*served)
            }
            (_, _, Operation::Managed { method, path }) => {
                let path = segments(path);
                let row = MANAGED.iter().find(|(wanted, pattern, served)| {
                    served.applies_to(self, usage)
                        && (usage == Usage::WebhookAction || wanted.eq_ignore_ascii_case(method))
                        && is_match(&segments(pattern), &path)
                });
                row.map(|(_, _, served)| *served)
            }
        }
    }

    /// The kind to suggest for a connection that is used for all these operations.
    pub fn suggest(uses: &[(Operation<'_>, Usage)]) -> ConnectionKind {
        let serves_all = |kind: &ConnectionKind| {
            !uses.is_empty()
                && uses.iter().all(|(operation, usage)| kind.serves(*operation, *usage).is_some())
        };
        [Self::Smtp, Self::Chat, Self::Stream, Self::Request]
            .into_iter()
            .find(serves_all)
            .unwrap_or(Self::Function)
    }
}

impl std::fmt::Display for Operation<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Operation::Managed { method: "", path } => f.write_str(path),
            Operation::Managed { method, path } => write!(f, "{method} {path}"),
            Operation::BuiltIn(id) => f.write_str(id),
        }
    }
}

/// Splits a path at the slashes outside of `@{…}`.
fn segments(path: &str) -> Vec<&str> {
    let mut depth = 0_usize;
    let is_separator = move |character: char| {
        match character {
            '{' => depth += 1,
            '}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        character == '/' && depth == 0
    };
    path.split(is_separator).filter(|segment| !segment.is_empty()).collect()
}

fn is_match(pattern: &[&str], path: &[&str]) -> bool {
    match (pattern, path) {
        ([], _) => path.is_empty(),
        (["**"], _) => true,
        (["**", rest @ ..], _) => (0..=path.len()).any(|skipped| is_match(rest, &path[skipped..])),
        (_, []) => false,
        ([first, rest @ ..], [segment, others @ ..]) => {
            (*first == "*" || first.eq_ignore_ascii_case(segment)) && is_match(rest, others)
        }
    }
}

/// An action that the editor offers. A field's name is its path below `inputs`, with dots.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Form {
    description: &'static str,
    pub(super) connection_kind: ConnectionKind,
    #[serde(rename = "type")]
    pub(super) action_type: &'static str,
    pub(super) method: &'static str,
    pub(super) path: &'static str,
    fields: &'static [Field],
}

const RECIPIENTS: &str = "Mail addresses, separated by semicolons.";

pub(super) const FORMS: &[Form] = &[
    Form {
        description: "Send a mail",
        connection_kind: ConnectionKind::Smtp,
        action_type: "ApiConnection",
        method: "post",
        path: "/v2/Mail",
        fields: &[
            Field::text("body.To", RECIPIENTS).required(),
            Field::text("body.Subject", "The subject.").required(),
            Field::text("body.Body", "The message, in HTML."),
            Field::text("body.Cc", RECIPIENTS),
            Field::text("body.Importance", "The importance.").one_of(&["Low", "Normal", "High"]),
        ],
    },
    Form {
        description: "Ask for approval by mail",
        connection_kind: ConnectionKind::Smtp,
        action_type: "ApiConnectionWebhook",
        method: "post",
        path: "/approvalmail/$subscriptions",
        fields: &[
            Field::text("body.Message.To", RECIPIENTS).required(),
            Field::text("body.Message.Subject", "The subject.").required(),
            Field::text("body.Message.Body", "The message, in HTML."),
            Field::text(
                "body.Message.Options",
                "The choices, separated by commas. The default is Approve, Reject.",
            ),
        ],
    },
    Form {
        description: "Post a chat message",
        connection_kind: ConnectionKind::Chat,
        action_type: "ApiConnection",
        method: "post",
        path: "/chat.postMessage",
        fields: &[
            Field::text("queries.text", "The message.").required(),
            Field::text("queries.channel", "A channel of the connection."),
        ],
    },
];
