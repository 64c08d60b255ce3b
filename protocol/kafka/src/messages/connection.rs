//! Setting up a connection: ApiVersions, SaslHandshake and SaslAuthenticate.

use bytes::Bytes;

use crate::error_code::ErrorCode;
use crate::wire::structs;

structs! {
    /// Asks which versions of each request the broker supports.
    ApiVersionsRequest {
        client_software_name: String [3..],
        client_software_version: String [3..],
    }
    /// The response to an [`ApiVersionsRequest`].
    ApiVersionsResponse {
        error_code: ErrorCode,
        api_keys: Vec<ApiVersionRange>,
        throttle_time_ms: i32 [1..],
    }
    /// The supported versions of one request.
    ApiVersionRange {
        api_key: i16,
        min_version: i16,
        max_version: i16,
    }

    /// Selects a SASL mechanism. After version 0, the tokens follow as frames without a header.
    SaslHandshakeRequest {
        mechanism: String,
    }
    /// The response to a [`SaslHandshakeRequest`].
    SaslHandshakeResponse {
        error_code: ErrorCode,
        mechanisms: Vec<String>,
    }

    /// Carries a SASL token. The token can hold a password, so don't log this request.
    SaslAuthenticateRequest {
        auth_bytes: Bytes,
    }
    /// The response to a [`SaslAuthenticateRequest`].
    SaslAuthenticateResponse {
        error_code: ErrorCode,
        error_message: Option<String>,
        auth_bytes: Bytes,
        /// When the client must authenticate again, or 0 for never.
        session_lifetime_ms: i64 [1..],
    }
}
