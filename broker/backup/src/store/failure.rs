//! Classifies the errors of an object store.
//!
//! `object_store` shows the status and the store's error code only in an error's text. The tests of `store` pin those texts.

use object_store::Error;
use object_store::client::{HttpError, HttpErrorKind};

/// The address at which the library asks for credentials when it has none.
pub const METADATA_SERVICE: &str = "169.254.169.254";

fn says(error: &Error, phrases: &[&str]) -> bool {
    let text = error.to_string();
    phrases.iter().any(|phrase| text.contains(phrase))
}

fn http_error(error: &Error) -> Option<&HttpError> {
    let first: &(dyn std::error::Error + 'static) = error;
    let mut causes = std::iter::successors(Some(first), |&cause| cause.source());
    causes.find_map(|cause| cause.downcast_ref::<HttpError>())
}

/// Whether a request got no complete response, because the link has failed.
pub(crate) fn is_link_failure(error: &Error) -> bool {
    http_error(error).is_some() && is_transient(error)
}

/// Whether the same request may succeed later: the link has failed, or the store is busy.
pub(super) fn is_transient(error: &Error) -> bool {
    // Outside a cloud, the metadata service never answers.
    if says(error, &[METADATA_SERVICE, "status code: 501"]) {
        return false;
    }
    if let Some(http) = http_error(error) {
        return !matches!(http.kind(), HttpErrorKind::Unknown | HttpErrorKind::Decode);
    }
    let busy = [
        "status code: 5",
        "status code: 408",
        "status code: 429",
        // One deletion in a batch of Azure.
        "(code: 5",
        // S3 can send these with status 200 or 400.
        "<Code>InternalError<",
        "<Code>SlowDown<",
        "<Code>RequestTimeout<",
    ];
    says(error, &busy)
}

/// Whether the store refuses the key itself, as opposed to one operation.
pub(super) fn is_key_refused(error: &Error) -> bool {
    let codes = [
        "InvalidAccessKeyId",
        "SignatureDoesNotMatch",
        "ExpiredToken",
        "InvalidToken",
        "AuthenticationFailed",
    ];
    matches!(error, Error::Unauthenticated { .. }) || says(error, &codes)
}

/// Whether a store or a file system knows the caller, but denies it this operation.
pub(crate) fn is_refused(error: &Error) -> bool {
    let is_forbidden = matches!(error, Error::PermissionDenied { .. })
        || says(error, &["code: 403", "AccessDenied", "Permission denied", "Operation not permitted"]);
    is_forbidden && !is_key_refused(error)
}

/// Whether granting a permission would help. Azure answers `AuthorizationFailure` for its network rules, and Azurite for a wrong
/// key.
pub(super) fn lacks_permission(error: &Error) -> bool {
    is_refused(error) && !is_locked(error) && !says(error, &["AuthorizationFailure"])
}

/// Whether a request has failed because of the name or the state of its object, which says nothing about other objects.
pub(super) fn is_about_one_name(error: &Error) -> bool {
    let causes = [
        "KeyTooLong",
        "InvalidObjectName",
        "InvalidUri",
        "OutOfRangeInput",
        "BlobImmutableDueTo",
        "LeaseIdMissing",
        // A directory can't have both the files `a` and `a/b`.
        "Not a directory",
        "Is a directory",
        "File exists",
    ];
    matches!(error, Error::AlreadyExists { .. } | Error::Precondition { .. })
        || is_archived(error)
        || says(error, &causes)
}

/// Whether an S3 bucket accepts uploads only with a checksum, as it does with Object Lock.
pub(super) fn demands_checksum(error: &Error) -> bool {
    says(error, &["status code: 400"]) && says(error, &["x-amz-checksum", "Content-MD5", "Content-Md5"])
}

/// Whether the completion of an upload was refused in the way in which a store refuses a second completion.
pub(crate) fn may_be_completed(error: &Error) -> bool {
    says(error, &["NoSuchUpload", "InvalidBlockList", "BlobImmutableDueToPolicy"])
}

/// Whether an object is in archive storage, where it can't be read.
pub(crate) fn is_archived(error: &Error) -> bool {
    says(error, &["InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"])
}

/// Whether S3 can't use the key with which it has encrypted this object. Other objects may have other keys.
pub(crate) fn lacks_object_key(error: &Error) -> bool {
    says(error, &["kms:Decrypt", "KMS.DisabledException"])
}

/// Whether a deletion was refused because of a retention policy, a legal hold or a lease on this object.
pub(crate) fn is_locked(error: &Error) -> bool {
    says(error, &["(code: 409)", "(code: 412)", "WORM", "ObjectLocked", "object lock"])
}
