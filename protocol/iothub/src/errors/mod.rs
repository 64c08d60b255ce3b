//! Errors as IoT Hub tells them: a number, a name, an HTTP status, and a body that the SDKs can take apart.
//!
//! Every front end maps its own errors to an [`ErrorCode`]. HTTP sends [`http_body`] with the header
//! `iothub-errorcode: {name}` ([`ErrorCode::name`]): the .NET SDK compares the two. Our own client reads
//! bodies with [`read_message`].
//!
//! Not here: AMQP conditions and MQTT return codes, which belong to those protocols.

mod code;

use serde::Serialize;
use serde_json::Value;

pub use self::code::ErrorCode;

/// The header that repeats the name of the code.
pub const ERROR_CODE_HEADER: &str = "iothub-errorcode";

/// The prefix before the name of an error code.
const NAME_PREFIX: &str = "ErrorCode:";

/// The body of an HTTP error: `{"Message":"{…}","ExceptionMessage":""}`. The message is JSON itself:
/// `{"ErrorCode:X;text;":"","errorCode":404001,"trackingId":"…","message":"text"}`.
///
/// Java and .NET read the number, Java only when `ExceptionMessage` is empty. Node knows an older form,
/// `ErrorCode:X;text`, and splits whatever comes at each `;`, the first part at `:`. It finds them in the
/// first name. So semicolons in `text` become commas, and quotes become single ones.
pub fn http_body(code: ErrorCode, text: &str, tracking_id: &str) -> String {
    let text = text.replace(';', ",").replace('"', "'");
    let message = format!(
        "{{{}:\"\",\"errorCode\":{},\"trackingId\":{},\"message\":{}}}",
        json(&format!("{NAME_PREFIX}{};{text};", code.name())),
        code.number(),
        json(&tracking_id),
        json(&text),
    );
    json(&HttpBody { message, exception_message: "" })
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("strings always have a JSON form")
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct HttpBody {
    message: String,
    exception_message: &'static str,
}

/// The name of the code and the text in a body's `Message`, in the form of [`http_body`] or in Azure's older
/// form, `ErrorCode:X;text`. `None` for any other text.
pub fn read_message(message: &str) -> Option<(String, String)> {
    if let Some((name, text)) = message.strip_prefix(NAME_PREFIX).and_then(|rest| rest.split_once(';')) {
        return Some((name.to_owned(), text.to_owned()));
    }
    let json: Value = serde_json::from_str(message).ok()?;
    let number = json["errorCode"].as_u64().and_then(|number| u32::try_from(number).ok())?;
    let name =
        ErrorCode::from_number(number).map_or_else(|| number.to_string(), |code| code.name().to_owned());
    Some((name, json["message"].as_str().unwrap_or_default().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(body: &str) -> String {
        let body: Value = serde_json::from_str(body).unwrap();
        // Java puts what stands here behind the message, which isn't JSON then.
        assert_eq!(body["ExceptionMessage"], "");
        body["Message"].as_str().unwrap().to_owned()
    }

    /// As Java and .NET read it: JSON whose values are plain, with the number.
    #[test]
    fn the_number_is_found() {
        let message = message(&http_body(ErrorCode::DeviceNotOnline, "device 'a;b\"\\' is\naway", "f00-G:0"));
        let fields: std::collections::BTreeMap<String, Value> = serde_json::from_str(&message).unwrap();
        assert_eq!(fields["errorCode"], 404_103);
        assert_eq!(fields["trackingId"], "f00-G:0");
        assert_eq!(fields["message"], "device 'a,b'\\' is\naway");
        assert!(fields.values().all(|value| value.is_string() || value.is_number()));
    }

    /// As Node's `parseErrorBody` reads it: the second part is the text, and the first names the code.
    #[test]
    fn the_name_is_found() {
        let message = message(&http_body(ErrorCode::DeviceNotFound, "device a:b is unknown; sorry", "t"));
        let parts: Vec<&str> = message.split(';').collect();
        assert_eq!(parts[0].split(':').nth(1), Some("DeviceNotFound"));
        assert_eq!(parts[1], "device a:b is unknown, sorry");
    }

    /// Our client reads the hub's bodies, Azure's older form, and numbers that it doesn't know.
    #[test]
    fn messages_are_read_in_both_forms() {
        let both = |name: &str, text: &str| Some((name.to_owned(), text.to_owned()));
        let new = message(&http_body(ErrorCode::GatewayTimeout, "no answer", "t"));
        assert_eq!(read_message(&new), both("GatewayTimeout", "no answer"));
        assert_eq!(
            read_message("ErrorCode:DeviceNotFound;gone; really"),
            both("DeviceNotFound", "gone; really")
        );
        assert_eq!(read_message("{\"errorCode\":499999}"), both("499999", ""));
        for other in ["", "no", "{}", "[]", "{\"errorCode\":\"x\"}", "ErrorCode:X"] {
            assert_eq!(read_message(other), None, "{other}");
        }
    }
}
