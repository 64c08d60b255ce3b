//! Turns the errors of REST calls into messages with hints.

use std::fmt;

use fleetline_client::rest::{ErrorResponse, RestError};
use fleetline_iothub::errors::ErrorCode;
use fleetline_types::cause::Cause;

use crate::CliError;

impl From<RestError> for CliError {
    fn from(error: RestError) -> CliError {
        match error {
            RestError::Invalid(text) => CliError::Usage(text),
            RestError::Unknown(text) => CliError::Unknown(text),
            RestError::Response(response) if response.is_outcome_unknown => {
                CliError::Unknown(Refusal(response).to_string())
            }
            RestError::Response(response) => CliError::Failed(Refusal(response).to_string()),
            error @ RestError::Connect { .. } => CliError::Failed(format!(
                "{error}\nhint: does a node serve HTTPS there? `fleetline serve` opens port 443 only if the port is free \
                 and the process has the privilege. To use another port, start the node with --https-listen ADDR:PORT, and \
                 give this command --https HOST:PORT (or set FLEETLINE_HTTPS)"
            )),
            error @ RestError::Tls { .. } => CliError::Failed(format!(
                "{error}\nhint: is it the hub's HTTPS port (--https HOST:PORT), and was its certificate signed by the CA \
                 of --ca-file? If the hub's IP rules block this address, an administrator can change them with `fleetline hub \
                 settings set access`"
            )),
            error => CliError::Failed(error.to_string()),
        }
    }
}

/// Shows an error response with its hint.
struct Refusal(ErrorResponse);

impl Refusal {
    fn hint(&self) -> Option<String> {
        let fixed = match ErrorCode::from_name(&self.0.code) {
            Some(ErrorCode::DeviceNotFound) => {
                "`fleetline device list` shows all devices, `fleetline device create ID` creates a device"
            }
            Some(ErrorCode::DeviceAlreadyExists) => {
                "`fleetline device show ID` shows it, `fleetline connection-string --device ID` how to connect"
            }
            Some(ErrorCode::ModuleNotFound) => "`fleetline device modules ID list` shows a device's modules",
            Some(ErrorCode::ModuleAlreadyExistsOnDevice) => {
                "`fleetline connection-string --device ID --module M` shows how to connect as it"
            }
            Some(ErrorCode::DeviceNotOnline) => {
                "wait for the device with --connect-timeout S, or queue a message with `fleetline device send`"
            }
            Some(ErrorCode::GatewayTimeout) => {
                "the device did not answer in time, and may have run the method: allow more time with --timeout S"
            }
            Some(ErrorCode::PreconditionFailed) => {
                "it was changed concurrently: read it again, and use its new etag"
            }
            Some(ErrorCode::DeviceMaximumQueueDepthExceeded) => {
                "the device's queue is full: it must receive some messages first"
            }
            Some(ErrorCode::DeviceDisabled) => {
                "`fleetline device update ID --enable` enables the device again"
            }
            _ => return self.hint_of_status(),
        };
        Some(fixed.to_owned())
    }

    fn hint_of_status(&self) -> Option<String> {
        match self.0.status.as_u16() {
            401 | 403 if self.0.retry_after.is_none() => Some(
                "check that the connection string belongs to this hub, that the clock is right, and \
                 that the policy has the permission; see --policy and --connection-string"
                    .to_owned(),
            ),
            404 if self.0.has_known_format && self.0.has_cause(Cause::NoSuchWorkflow) => {
                Some("`fleetline workflows list` shows all workflows and their triggers".to_owned())
            }
            404 if self.0.has_known_format && self.0.has_cause(Cause::NoSuchApp) => Some(
                "`fleetline functions list` shows all apps, `fleetline functions status APP` shows an app's functions"
                    .to_owned(),
            ),
            404 | 405 if self.0.code.is_empty() && !self.0.has_known_format => {
                Some("is this a Fleetline hub? see --https".to_owned())
            }
            429 | 503 => Some(match self.0.retry_after {
                Some(delay) => format!("try again in {} s", delay.as_secs()),
                None => "try again in a moment".to_owned(),
            }),
            _ => None,
        }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)?;
        match self.hint() {
            Some(hint) => write!(f, "\nhint: {hint}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use fleetline_client::rest::Request;
    use fleetline_iothub::errors::{ERROR_CODE_HEADER, http_body};
    use http::header::RETRY_AFTER;
    use http::{HeaderMap, Method, StatusCode};

    use super::*;

    fn refusal_of(status: StatusCode, headers: &HeaderMap, body: &[u8]) -> Refusal {
        match Request::new(Method::POST, &["x"]).error(status, headers, body) {
            RestError::Response(response) => Refusal(response),
            other => panic!("{other}"),
        }
    }

    fn read(status: u16, body: &str) -> Refusal {
        refusal_of(StatusCode::from_u16(status).unwrap(), &HeaderMap::new(), body.as_bytes())
    }

    /// Bodies as the hub writes them become a text, a code and what to do.
    #[test]
    fn hubs_own_bodies() {
        for (code, part) in [
            (ErrorCode::DeviceNotFound, "fleetline device list"),
            (ErrorCode::DeviceAlreadyExists, "fleetline device show"),
            (ErrorCode::DeviceNotOnline, "--connect-timeout"),
            (ErrorCode::GatewayTimeout, "--timeout"),
            (ErrorCode::PreconditionFailed, "etag"),
            (ErrorCode::IotHubUnauthorized, "--policy"),
            (ErrorCode::IotHubUnauthorizedAccess, "--policy"),
            (ErrorCode::ModuleNotFound, "modules ID list"),
            (ErrorCode::ThrottlingException, "try again"),
        ] {
            let refusal = read(code.http_status(), &http_body(code, "what; why", "t"));
            let shown = refusal.to_string();
            assert!(shown.starts_with(&format!("what, why ({})\nhint: ", code.name())), "{shown}");
            assert!(shown.contains(part), "{shown}");
            assert_eq!(refusal.0.is_outcome_unknown, code == ErrorCode::GatewayTimeout);
        }
    }

    /// Other bodies are shown as they are, short; the header's code counts when the body has none.
    #[test]
    fn bodies_of_others() {
        assert_eq!(read(400, "{\"Message\":\"no\"}").to_string(), "no (status 400)");
        assert_eq!(read(400, "{\"error\":\"no worker\"}").to_string(), "no worker (status 400)");
        let gone = read(404, "{\"error\":\"app a does not exist\"}").to_string();
        assert!(
            gone.starts_with("app a does not exist (status 404)\nhint: `fleetline functions list`"),
            "{gone}"
        );
        assert!(read(404, "not found").to_string().contains("is this a Fleetline hub?"));
        assert_eq!(read(500, "").to_string(), "the hub refused (status 500)");
        assert!(read(404, &"<html>".repeat(1000)).to_string().len() < 500);
        let mut headers = HeaderMap::new();
        headers.insert(ERROR_CODE_HEADER, "DeviceNotFound".parse().unwrap());
        headers.insert(RETRY_AFTER, "7".parse().unwrap());
        let found = refusal_of(StatusCode::NOT_FOUND, &headers, b"gone");
        assert!(found.to_string().starts_with("gone (DeviceNotFound)\nhint: "), "{found}");
        headers.remove(ERROR_CODE_HEADER);
        let busy = refusal_of(StatusCode::SERVICE_UNAVAILABLE, &headers, b"busy").to_string();
        assert!(busy.ends_with("try again in 7 s"), "{busy}");
    }

    /// The hub's own "unknown" is neither lost nor said twice.
    #[test]
    fn the_hub_may_not_know() {
        let body = http_body(ErrorCode::ServerError, "outcome unknown: the leader is gone", "t");
        let refusal = read(500, &body);
        assert!(refusal.0.is_outcome_unknown);
        assert_eq!(refusal.to_string(), "the leader is gone (ServerError)");
    }
}
