//! Isolates the web pages of apps from the console.
//!
//! Under the hub's own host names, browsers see one origin. A script of an app could read the console's storage, and
//! an app's service worker could answer in place of the console. So an app's response there gets an opaque origin
//! (Content Security Policy 3, `sandbox`), and loses the headers that reach beyond its own path. Under its own host
//! name an app has its own origin, and needs none of this.
//!
//! The apps that the setting `access` lists in `trustedApps` are exempt, and so is the app under local development.

use fleetline_hub::http::mount::Body;
use fleetline_hub::http::rest::RestError;
use http::{HeaderMap, HeaderValue, Response, header};

/// Pages may run scripts, submit forms and open other pages, all with an opaque origin.
const POLICY: &str = "sandbox allow-downloads allow-forms allow-modals allow-popups allow-popups-to-escape-sandbox allow-scripts";
/// Response headers that affect more than their own response.
const FAR_REACHING: [&str; 2] = ["service-worker-allowed", "clear-site-data"];

/// Rejects requests for service worker scripts.
pub(super) fn check(headers: &HeaderMap) -> Result<(), RestError> {
    if headers.contains_key("service-worker") {
        Err(RestError::forbidden(
            "apps have no service workers under the hub's name: use the app's own host name, or trustedApps",
        ))
    } else {
        Ok(())
    }
}

/// Sandboxes a response. The app's own policy stays too, and browsers enforce both.
pub fn set_apart(response: &mut Response<Body>) {
    let headers = response.headers_mut();
    for name in FAR_REACHING {
        headers.remove(name);
    }
    headers.append(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
}
