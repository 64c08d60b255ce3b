//! `%SETTING%` and binding expressions: `{deviceId}`, `{rand-guid}`, `{headers.x-name}`, …
//!
//! An expression names a value of the trigger: its metadata, a property of its JSON body (with dots for nested
//! properties), a route parameter, or a built-in name. Names are case-insensitive. An unknown name fails the
//! invocation, as in the Azure Functions host, so that an output never silently goes to the wrong place.
//!
//! Invariant: `{deviceId}` and `{moduleId}` name the authenticated sender whenever it has such an ID, so that a device can't
//! address another device or overwrite its data. Azure prefers the body's property, which is `{$body.deviceId}` here.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use fleetline_expression::time::reformat;
use fleetline_iothub::time::format_time;
use serde_json::{Map, Value as Json};

use crate::ids::{guid_of, number_of};
use crate::principal_headers;

/// The start of an expression that names a property of the body, even if the metadata or a built-in value has that name.
pub(crate) const BODY: &str = "$body.";
/// The format that Azure gives a time without a format.
const DEFAULT_TIME_FORMAT: &str = "yyyy-MM-ddTHH-mm-ssK";
/// The starts of the names that describe the authenticated sender of a record. The last two are those of Service Bus triggers.
const IDENTITY: [&str; 3] = [
    "SystemProperties.iothub-connection-",
    "ApplicationProperties.iothub-connection-",
    "UserProperties.iothub-connection-",
];
/// The names of the times in the metadata of triggers.
const TIMES: [&str; 7] = [
    "EnqueuedTimeUtc",
    "x-opt-enqueued-time",
    "iothub-enqueuedtime",
    "InsertionTime",
    "ExpirationTime",
    "NextVisibleTime",
    "LastModified",
];

/// Why an expression has no value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExpressionError {
    /// Nothing of that name.
    #[error("binding expression {{{0}}} has no value here")]
    Unknown(String),
    /// A time format that .NET doesn't have.
    #[error("the format of a binding expression is invalid: {0}")]
    Format(String),
    /// An unmatched brace.
    #[error("{0:?} has an unmatched brace")]
    Brace(String),
    /// A value that would change the meaning of a filter.
    #[error("{0:?} is not a number or a Boolean; put the filter's binding expression in single quotes")]
    Unquoted(String),
}

/// Replaces each `%NAME%` by the setting of that name. What isn't set stays as it is.
pub(crate) fn with_settings(text: &str, settings: &BTreeMap<String, String>) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, behind)) = rest.split_once('%') {
        out.push_str(before);
        let known =
            behind.split_once('%').and_then(|(name, after)| Some((settings.get(name)?.as_str(), after)));
        // Without a known name, the next `%` may start one.
        let (value, after) = known.unwrap_or(("%", behind));
        out.push_str(value);
        rest = after;
    }
    out.push_str(rest);
    out
}

/// Replaces settings in all strings of a binding.
pub(crate) fn json_with_settings(value: &mut Json, settings: &BTreeMap<String, String>) {
    match value {
        Json::String(text) if text.contains('%') => *text = with_settings(text, settings),
        Json::Array(list) => list.iter_mut().for_each(|item| json_with_settings(item, settings)),
        Json::Object(map) => map.values_mut().for_each(|item| json_with_settings(item, settings)),
        _ => {}
    }
}

/// Named values that are computed only when an expression needs them. Most functions have no expression.
#[derive(Clone, Default)]
pub(crate) struct Fields(Arc<Found>);

#[derive(Default)]
struct Found {
    values: OnceLock<Map<String, Json>>,
    find: Option<Box<dyn Fn() -> Map<String, Json> + Send + Sync>>,
}

impl Fields {
    /// Computes the values on first use.
    pub(crate) fn later(find: impl Fn() -> Map<String, Json> + Send + Sync + 'static) -> Fields {
        Fields(Arc::new(Found { values: OnceLock::new(), find: Some(Box::new(find)) }))
    }

    pub(crate) fn get(&self) -> &Map<String, Json> {
        self.0.values.get_or_init(|| self.0.find.as_ref().map(|find| find()).unwrap_or_default())
    }
}

impl From<Map<String, Json>> for Fields {
    fn from(values: Map<String, Json>) -> Fields {
        Fields(Arc::new(Found { values: OnceLock::from(values), find: None }))
    }
}

/// The values that expressions of one invocation can name.
#[derive(Clone, Default)]
pub(crate) struct Scope {
    /// The trigger's metadata, and the route parameters.
    pub(crate) metadata: Fields,
    /// The trigger's value, when it is a JSON object.
    pub(crate) body: Fields,
    pub(crate) now_ms: u64,
    /// Random numbers for GUIDs; each use draws a new one from it.
    pub(crate) seed: u64,
    /// Tells invocations with the same ID apart. IDs recur in other hubs, and when offsets are reused after a restore.
    pub(crate) salt: u64,
    pub(crate) function: String,
}

impl Scope {
    /// The scope for one element of an output that is stored outside the hub. Its GUIDs recur only if the same
    /// invocation writes the same content again, so they never make an element overwrite another element.
    pub(crate) fn for_element(&self, binding: &str, index: usize, content: &[u8]) -> Scope {
        let identity = format!("{}/{}/{binding}/{index}/{}", self.seed, self.salt, number_of(content));
        Scope { seed: number_of(identity.as_bytes()), ..self.clone() }
    }

    /// The GUID with this number. Expressions count from 1.
    pub(crate) fn guid(&self, number: u64) -> String {
        guid_of(&["rand", &self.seed.to_string(), &number.to_string()])
    }

    /// Replaces the expressions in a property of one of the hub's own bindings.
    pub(crate) fn expand(&self, text: &str) -> Result<String, ExpressionError> {
        self.replace(text, false, |_, value| Ok(value))
    }

    /// Replaces the expressions in a property of a binding for an external service. Inserts the result of `escape`, which
    /// gets the text so far and the value.
    pub(crate) fn expand_external(
        &self,
        text: &str,
        escape: impl FnMut(&str, String) -> Result<String, ExpressionError>,
    ) -> Result<String, ExpressionError> {
        self.replace(text, true, escape)
    }

    fn replace(
        &self,
        text: &str,
        prefers_data: bool,
        mut escape: impl FnMut(&str, String) -> Result<String, ExpressionError>,
    ) -> Result<String, ExpressionError> {
        if !text.contains(['{', '}']) {
            return Ok(text.to_owned());
        }
        let mut out = String::new();
        let mut rest = text;
        let mut drawn = 0u64;
        while let Some(at) = rest.find(['{', '}']) {
            out.push_str(&rest[..at]);
            let brace = rest.as_bytes()[at];
            let behind = &rest[at + 1..];
            // Doubled braces stand for themselves.
            if behind.as_bytes().first() == Some(&brace) {
                out.push(char::from(brace));
                rest = &behind[1..];
                continue;
            }
            let Some((name, after)) = behind.split_once('}').filter(|_| brace == b'{') else {
                return Err(ExpressionError::Brace(text.to_owned()));
            };
            drawn += 1;
            let value = escape(&out, self.value(name.trim(), drawn, prefers_data)?)?;
            out.push_str(&value);
            rest = after;
        }
        out.push_str(rest);
        Ok(out)
    }

    /// With `prefers_data`, a value of the trigger hides `{DateTime}`, as in Azure.
    fn value(&self, name: &str, drawn: u64, prefers_data: bool) -> Result<String, ExpressionError> {
        let (word, format) = match name.split_once(':') {
            Some((word, format)) => (word.trim(), Some(format.trim())),
            None => (name, None),
        };
        let preferred = || if prefers_data && format.is_none() { self.data(name) } else { None };
        let built_in = match word.to_ascii_lowercase().as_str() {
            // .NET's format N has no dashes.
            "rand-guid" | "sys.randguid" if matches!(format, Some("N" | "n")) => {
                Some(self.guid(drawn).replace('-', ""))
            }
            "rand-guid" | "sys.randguid" => Some(self.guid(drawn)),
            "datetime" => Some(preferred().map_or_else(|| self.now(format), Ok)?),
            "sys.utcnow" => Some(self.now(format)?),
            "sys.methodname" => Some(self.function.clone()),
            "deviceid" => self.system("iothub-connection-device-id"),
            "moduleid" => self.system("iothub-connection-module-id"),
            _ => None,
        };
        if let Some(value) = built_in {
            return Ok(value);
        }
        // A property's name may contain a colon.
        if let Some(value) = self.data(name) {
            let last = name.rsplit('.').next().unwrap_or(name);
            let is_time = TIMES.iter().any(|time| time.eq_ignore_ascii_case(last))
                && path(self.metadata.get(), name).is_some();
            return if is_time { with_format(value, DEFAULT_TIME_FORMAT) } else { Ok(value) };
        }
        let (value, format) =
            self.data(word).zip(format).ok_or_else(|| ExpressionError::Unknown(name.to_owned()))?;
        with_format(value, format)
    }

    /// A value of the trigger's metadata, or else of its body. A header about the user comes only from the request's headers,
    /// because a caller can give any name to a parameter of the query or to a property of the body.
    fn data(&self, name: &str) -> Option<String> {
        if let Some(property) = name.strip_prefix(BODY) {
            return path(self.body.get(), property).and_then(text);
        }
        if let Some((head, header)) = name.split_once('.')
            && head.eq_ignore_ascii_case("headers")
            && principal_headers::is_reserved(header)
        {
            return path(self.metadata.get().get("headers")?.as_object()?, header).and_then(text);
        }
        let found = path(self.metadata.get(), name);
        // A sender without a device ID or a module ID must not supply one in its body.
        let is_identity = IDENTITY
            .iter()
            .any(|prefix| name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix)));
        if is_identity && self.metadata.get().contains_key("SystemProperties") {
            return found.and_then(text);
        }
        found.or_else(|| path(self.body.get(), name)).and_then(text)
    }

    fn now(&self, format: Option<&str>) -> Result<String, ExpressionError> {
        with_format(format_time(self.now_ms), format.unwrap_or(DEFAULT_TIME_FORMAT))
    }

    fn system(&self, name: &str) -> Option<String> {
        path(self.metadata.get(), "SystemProperties").and_then(|system| system.get(name)).and_then(text)
    }
}

fn text(value: &Json) -> Option<String> {
    match value {
        Json::String(text) => Some(text.clone()),
        Json::Number(number) => Some(number.to_string()),
        Json::Bool(flag) => Some(flag.to_string()),
        _ => None,
    }
}

/// The value at `a.b.c`. A name that contains dots takes precedence over a nested path.
fn path<'a>(map: &'a Map<String, Json>, name: &str) -> Option<&'a Json> {
    let find = |map: &'a Map<String, Json>, name: &str| {
        map.get(name).or_else(|| map.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, v)| v))
    };
    if let Some(found) = find(map, name) {
        return Some(found);
    }
    let (head, rest) = name.split_once('.')?;
    match find(map, head)? {
        Json::Object(inner) => path(inner, rest),
        _ => None,
    }
}

/// Writes a time of ISO 8601 in a .NET format. As in Azure, any other value ignores the format.
fn with_format(value: String, format: &str) -> Result<String, ExpressionError> {
    if value.as_bytes().get(4) != Some(&b'-') || fleetline_values::parse_time(&value).is_err() {
        return Ok(value);
    }
    reformat(&value, format).map_err(|error| ExpressionError::Format(error.to_string()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn scope() -> Scope {
        let object = |value: Json| Fields::from(value.as_object().cloned().unwrap());
        Scope {
            metadata: object(json!({
                "SystemProperties": { "iothub-connection-device-id": "pump-7" },
                "id": 5, "headers": { "x-user": "anna" }, "PartitionContext": { "PartitionId": "3" },
            })),
            body: object(json!({ "site": { "name": "Köln" }, "ok": true, "a.b": "whole" })),
            now_ms: 1_795_500_938_123,
            seed: 7,
            salt: 0,
            function: "fn".into(),
        }
    }

    #[test]
    fn expressions() {
        let rows = [
            ("plain", Ok("plain")),
            ("d/{deviceId}", Ok("d/pump-7")),
            ("{DEVICEID}-{id}", Ok("pump-7-5")),
            ("{headers.x-user}", Ok("anna")),
            ("{partitioncontext.partitionid}", Ok("3")),
            ("{site.name}/{ok}/{a.b}", Ok("Köln/true/whole")),
            ("{{literal}} {sys.methodName}", Ok("{literal} fn")),
            ("{datetime:yyyy-MM-dd HH:mm:ss.fff}", Ok("2026-11-24 06:15:38.123")),
            ("{DateTime}", Ok("2026-11-24T06-15-38Z")),
            ("{missing}", Err(ExpressionError::Unknown("missing".into()))),
            ("{site}", Err(ExpressionError::Unknown("site".into()))),
            ("{moduleId}", Err(ExpressionError::Unknown("moduleId".into()))),
            ("{open", Err(ExpressionError::Brace("{open".into()))),
            ("close}", Err(ExpressionError::Brace("close}".into()))),
        ];
        for (text, expected) in rows {
            assert_eq!(scope().expand(text), expected.map(str::to_owned), "{text}");
        }
    }

    #[test]
    fn guids_differ_within_a_text_and_stay_for_the_same_invocation() {
        let both = scope().expand("{rand-guid} {rand-guid:N}").unwrap();
        let (one, other) = both.split_once(' ').unwrap();
        assert!(one.len() == 36 && other.len() == 32 && one.replace('-', "") != other);
        assert_eq!(scope().expand("{rand-guid} {rand-guid:N}").unwrap(), both);
    }

    #[test]
    fn stored_elements_share_a_guid_only_with_their_repetition() {
        let guid = |scope: Scope, binding, index, content: &str| {
            scope.for_element(binding, index, content.as_bytes()).expand("{rand-guid}").unwrap()
        };
        let first = guid(scope(), "out", 0, "a");
        assert_eq!(first, guid(scope(), "out", 0, "a"));
        let others = [
            guid(Scope { seed: 8, ..scope() }, "out", 0, "a"),
            guid(Scope { salt: 1, ..scope() }, "out", 0, "a"),
            guid(scope(), "other", 0, "a"),
            guid(scope(), "out", 1, "a"),
            guid(scope(), "out", 0, "b"),
        ];
        assert!(!others.contains(&first));
    }

    #[test]
    fn settings() {
        let settings =
            BTreeMap::from([("HUB".to_owned(), "live".to_owned()), ("N".to_owned(), "%HUB%".to_owned())]);
        let rows = [
            ("%HUB%", "live"),
            ("a-%HUB%-%HUB%", "a-live-live"),
            ("100%", "100%"),
            ("%NONE% %HUB%", "%NONE% live"),
            ("50% of %HUB%", "50% of live"),
            // A setting's value isn't expanded again.
            ("%N%", "%HUB%"),
        ];
        for (text, expected) in rows {
            assert_eq!(with_settings(text, &settings), expected, "{text}");
        }
    }

    fn gateway_scope() -> Scope {
        let object = |value: Json| Fields::from(value.as_object().cloned().unwrap());
        Scope {
            metadata: object(json!({
                "SystemProperties": { "iothub-connection-device-id": "gateway", "iothub-connection-module-id": "relay" },
                "EnqueuedTimeUtc": "2026-01-02T05:12:05.3720000Z",
            })),
            body: object(json!({
                "deviceId": "s1", "MODULEID": "m1", "deviceId:x": "s2", "datetime": "noon", "DateTime:yyyy": "never",
                "at": "2025-03-04T10:00:00Z", "n": 7,
            })),
            ..scope()
        }
    }

    fn external(scope: &Scope, text: &str) -> String {
        scope.expand_external(text, |_, value| Ok(value)).unwrap()
    }

    #[test]
    fn the_body_never_hides_the_sender() {
        let text = "{deviceId} {DEVICEID} { deviceid } {deviceId:x} {moduleId} {MODULEID} {$body.deviceId} {$body.moduleId}";
        let expected = "gateway gateway gateway gateway relay relay s1 m1";
        assert_eq!(external(&gateway_scope(), text), expected);
        assert_eq!(gateway_scope().expand(text).unwrap(), expected);
        let without_sender = Scope { metadata: Fields::default(), ..gateway_scope() };
        assert_eq!(external(&without_sender, "{deviceId}"), "s1");
        assert!(scope().expand("{$body.deviceId}").is_err());
    }

    #[test]
    fn the_body_hides_the_time_only_for_external_services() {
        assert_eq!(external(&gateway_scope(), "{DateTime} {DateTime:yyyy}"), "noon 2026");
        assert_eq!(gateway_scope().expand("{DateTime}").unwrap(), "2026-11-24T06-15-38Z");
    }

    #[test]
    fn every_time_takes_a_format() {
        for (text, expected) in [
            ("{EnqueuedTimeUtc:yyyy-MM-dd}", "2026-01-02"),
            ("{EnqueuedTimeUtc}", "2026-01-02T05-12-05Z"),
            ("{at:yyyy/M/d} {at} {n:yyyy} {$body.at:yyyy}", "2025/3/4 2025-03-04T10:00:00Z 7 2025"),
            ("{sys.utcNow} {DateTime:d MMM}", "2026-11-24T06-15-38Z 24 Nov"),
        ] {
            assert_eq!(gateway_scope().expand(text).unwrap(), expected);
        }
    }
}
