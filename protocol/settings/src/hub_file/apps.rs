//! The sections `function-apps` and `workflow-apps`.

use serde_json::json;

use crate::{Property, Schema, Setting, checks, object, one_of};

const TEXT: Schema = Schema::text(checks::any);
const SECRET: Schema = Schema::secret(checks::any);
const SECRETS: Schema = Schema::map("NAME", checks::any, &SECRET, Schema::UNLIMITED).concealed();
const KEY: Schema = Schema::secret(checks::non_empty);

/// Function apps.
pub const FUNCTION_APPS: Setting = Setting::new(
    "function-apps",
    "function apps with their settings and keys",
    Schema::map("APP", checks::non_empty, &FUNCTION_APP, Schema::UNLIMITED),
)
.with_remarks("An app gets a new version only if its files have changed.")
.with_example(r#"{ "alerts": { "source": "apps/alerts" } }"#);

const NAMED_KEYS: Schema = Schema::map("KEY", checks::non_empty, &KEY, Schema::UNLIMITED);

const FUNCTION_KEYS: Schema = object![
    Property::new("master", "The key that authorizes every call.", KEY),
    Property::new("host", "The keys for all functions, such as `default`.", NAMED_KEYS),
    Property::new(
        "functions",
        "The keys for single functions.",
        Schema::map("FUNCTION", checks::non_empty, &NAMED_KEYS, Schema::UNLIMITED)
    ),
    Property::new("durable", "The key for the management API of Durable Functions.", KEY),
];

const FUNCTION_APP: Schema = object![
    Property::new("source", "The app's directory or archive.", Schema::text(checks::non_empty).required()),
    Property::new("settings", "All app settings. If omitted, the app keeps its settings.", SECRETS),
    Property::new("keys", "Keys to set. The app keeps its other keys.", FUNCTION_KEYS.concealed()),
    Property::new(
        "disabled",
        "The functions that are turned off. If omitted, the functions keep their state.",
        Schema::list(&TEXT, Schema::UNLIMITED),
    ),
];

/// Workflow apps.
pub const WORKFLOW_APPS: Setting = Setting::new(
    "workflow-apps",
    "workflow apps with their connections, settings and keys",
    Schema::map("APP", checks::non_empty, &WORKFLOW_APP, Schema::UNLIMITED),
)
.with_remarks("An export has the workflows as the hub stores them, with the expressions of ARM templates evaluated.")
.with_example(
    r#"{ "orders": { "source": "workflows/orders",
              "connections": { "office365": { "kind": "smtp", "host": "mail.example.com", "from": "hub@example.com" } } } }"#,
);

/// The fields of all kinds. A test of the workflows service compares them with the fields that each kind accepts.
const CONNECTION: Schema = object![
    Property::new(
        "kind",
        "The kind of connection.",
        one_of!["smtp", "chat", "stream", "oauth", "function", "url", "request"].required()
    ),
    Property::new("host", "`smtp`: the mail server.", TEXT),
    Property::new("port", "`smtp`: the port, if it isn't the usual port.", Schema::number(0..=65_535)),
    Property::new("security", "`smtp`: `starttls`, `tls` or `none`.", TEXT),
    Property::new("username", "`smtp`: the user name.", TEXT),
    Property::new("password", "`smtp`: the password.", SECRET),
    Property::new("oauth", "`smtp`: the `oauth` connection whose tokens replace the password.", TEXT),
    Property::new("from", "`smtp`: the sender of mails that name no sender.", TEXT),
    Property::new("authority", "`smtp`: the CA certificates to trust (PEM).", TEXT.pem()),
    Property::new(
        "url",
        "`chat`: the default webhook. `url`: the URL that operations are posted to.",
        SECRET
    ),
    Property::new("channels", "`chat`: the webhook of each channel.", SECRETS),
    Property::new("format", "`chat`: `auto`, `slack` or `teams`.", TEXT),
    Property::new("stream", "`stream`: the named stream that actions send to.", TEXT),
    Property::new(
        "receiveFrom",
        "`stream`: the named stream that triggers read, or `*` for the name in the trigger.",
        TEXT
    ),
    Property::new("tokenUrl", "`oauth`: the token endpoint.", TEXT),
    Property::new("clientId", "`oauth`: the client ID.", TEXT),
    Property::new("clientSecret", "`oauth`: the client secret.", SECRET),
    Property::new("refreshToken", "`oauth`: a user's refresh token.", SECRET),
    Property::new("scope", "`oauth`: the scope.", TEXT),
    Property::new("app", "`function`: the function app.", TEXT),
    Property::new("function", "`function`: a function with an HTTP trigger.", TEXT),
    Property::new("headers", "`url`: headers for every request.", SECRETS),
];

const SECRET_VALUES: Schema = Schema::JSON_OBJECT.concealed();

const WORKFLOW: Schema = object![
    Property::new(
        "enabled",
        "Whether its triggers start runs. If omitted, the workflow keeps its state.",
        Schema::BOOLEAN
    ),
    Property::new(
        "secureParameters",
        "Values for the secure parameters that have no other value.",
        SECRET_VALUES
    ),
];

const WORKFLOW_KEYS: Schema = object![
    Property::new("primary", "The first key.", KEY),
    Property::new("secondary", "The second key.", KEY),
];

const WORKFLOW_APP: Schema = object![
    Property::new(
        "source",
        "The app's directory, definition or ARM template. If omitted, the app keeps its workflows.",
        Schema::text(checks::non_empty)
    ),
    Property::new("parameters", "Parameters of the templates and workflows in `source`.", SECRET_VALUES),
    Property::new(
        "settings",
        "App settings for the workflows in `source`. The app keeps its other settings.",
        SECRET_VALUES
    ),
    Property::new(
        "connections",
        "Connections to bind. The app keeps its other connections.",
        Schema::map("CONNECTION", checks::non_empty, &CONNECTION, Schema::UNLIMITED)
    ),
    Property::new(
        "workflows",
        "Options of single workflows.",
        Schema::map("WORKFLOW", checks::non_empty, &WORKFLOW, Schema::UNLIMITED)
    ),
    Property::new("keys", "The keys that sign the app's URLs.", WORKFLOW_KEYS.concealed()),
]
.with_defaults(|| json!({ "connections": {}, "workflows": {} }));
