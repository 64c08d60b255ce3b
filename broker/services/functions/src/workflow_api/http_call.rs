//! Calls an HTTP function by its name, on this node or on another node that has a worker for it.

use bytes::Bytes;
use http::{Request, Response};

use crate::config::spec::Trigger;
use crate::service::Functions;

impl Functions {
    /// Whether an app has an enabled function of this name with an HTTP trigger.
    pub fn has_http_function(&self, app: &str, function: &str) -> bool {
        let spec = self.app(app).and_then(|app| app.function(function).cloned());
        spec.is_some_and(|spec| matches!(spec.active(), Some(Trigger::Http(_))))
    }

    /// The apps that have an enabled function of this name with an HTTP trigger.
    pub fn apps_with_http_function(&self, function: &str) -> Vec<String> {
        let names = self.apps().into_iter().map(|app| app.name.clone());
        names.filter(|app| self.has_http_function(app, function)).collect()
    }

    /// Calls a function without a key, whatever its route and its methods are. It gets the request's path and query
    /// unchanged.
    ///
    /// A failure is the response that an HTTP client would get: 404 for an unknown function, 429 or 503 if the function
    /// didn't run, and 500 or 504 if it failed.
    pub async fn call_http_function(
        &self,
        app: &str,
        function: &str,
        request: Request<Bytes>,
    ) -> Response<Bytes> {
        self.call_by_name(app, function, request).await
    }
}
