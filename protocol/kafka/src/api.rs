//! The table of supported requests, and the enums that are derived from it.

use fleetline_codec::DecodeError;

use crate::error_code::ErrorCode;
use crate::messages::*;
use crate::wire::{Input, Output, Wire};

/// Declares an enum with one message of each API.
macro_rules! message_enum {
    ($(#[$meta:meta])* $name:ident { $($api:ident($message:ident),)* }) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum $name {
            $(
                #[doc = concat!("A [`", stringify!($message), "`].")]
                $api($message),
            )*
        }

        impl $name {
            /// The API that this message belongs to.
            pub fn api_key(&self) -> ApiKey {
                match self {
                    $(Self::$api(_) => ApiKey::$api,)*
                }
            }

            pub(crate) fn read(api_key: ApiKey, input: &mut Input<'_>) -> Result<Self, DecodeError> {
                match api_key {
                    $(ApiKey::$api => <$message as Wire>::read(input, "message").map(Self::$api),)*
                }
            }

            pub(crate) fn write(&self, output: &mut Output) {
                match self {
                    $(Self::$api(message) => message.write(output),)*
                }
            }
        }

        $(
            impl From<$message> for $name {
                fn from(message: $message) -> Self {
                    Self::$api(message)
                }
            }

            impl TryFrom<$name> for $message {
                /// The API that the message belongs to instead.
                type Error = ApiKey;

                fn try_from(message: $name) -> Result<Self, ApiKey> {
                    match message {
                        $name::$api(message) => Ok(message),
                        other => Err(other.api_key()),
                    }
                }
            }
        )*
    };
}

macro_rules! apis {
    (@optional) => { None };
    (@optional $version:literal) => { Some($version) };
    ($(
        $api:ident = $code:literal, up to $max_version:literal $(, flexible from $flexible:literal)?:
        $request:ident => $response:ident;
    )*) => {
        /// A supported kind of request.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(i16)]
        pub enum ApiKey {
            $(
                #[doc = concat!("See [`", stringify!($request), "`].")]
                $api = $code,
            )*
        }

        impl ApiKey {
            /// All supported requests, ordered by their codes.
            pub const ALL: &'static [ApiKey] = &[$(ApiKey::$api),*];

            /// The name in Kafka's protocol guide.
            pub fn name(self) -> &'static str {
                match self {
                    $(ApiKey::$api => stringify!($api),)*
                }
            }

            /// The highest supported version. The lowest is always 0.
            pub fn max_version(self) -> i16 {
                match self {
                    $(ApiKey::$api => $max_version,)*
                }
            }

            /// The first version with compact encodings and tagged fields, if there is such a version.
            pub fn first_flexible_version(self) -> Option<i16> {
                match self {
                    $(ApiKey::$api => apis!(@optional $($flexible)?),)*
                }
            }
        }

        message_enum! {
            /// The body of any request.
            Request { $($api($request),)* }
        }

        message_enum! {
            /// The body of any response.
            Response { $($api($response),)* }
        }
    };
}

apis! {
    Produce = 0, up to 9, flexible from 9: ProduceRequest => ProduceResponse;
    Fetch = 1, up to 12, flexible from 12: FetchRequest => FetchResponse;
    ListOffsets = 2, up to 7, flexible from 6: ListOffsetsRequest => ListOffsetsResponse;
    // Java's `describeCluster` can't ask for authorized operations in later versions, and needs DescribeCluster then.
    Metadata = 3, up to 10, flexible from 9: MetadataRequest => MetadataResponse;
    OffsetCommit = 8, up to 8, flexible from 8: OffsetCommitRequest => OffsetCommitResponse;
    OffsetFetch = 9, up to 8, flexible from 6: OffsetFetchRequest => OffsetFetchResponse;
    FindCoordinator = 10, up to 4, flexible from 3: FindCoordinatorRequest => FindCoordinatorResponse;
    JoinGroup = 11, up to 8, flexible from 6: JoinGroupRequest => JoinGroupResponse;
    Heartbeat = 12, up to 4, flexible from 4: HeartbeatRequest => HeartbeatResponse;
    LeaveGroup = 13, up to 5, flexible from 4: LeaveGroupRequest => LeaveGroupResponse;
    SyncGroup = 14, up to 5, flexible from 4: SyncGroupRequest => SyncGroupResponse;
    DescribeGroups = 15, up to 5, flexible from 5: DescribeGroupsRequest => DescribeGroupsResponse;
    ListGroups = 16, up to 5, flexible from 3: ListGroupsRequest => ListGroupsResponse;
    SaslHandshake = 17, up to 1: SaslHandshakeRequest => SaslHandshakeResponse;
    ApiVersions = 18, up to 4, flexible from 3: ApiVersionsRequest => ApiVersionsResponse;
    CreateTopics = 19, up to 6, flexible from 5: CreateTopicsRequest => CreateTopicsResponse;
    DeleteTopics = 20, up to 5, flexible from 4: DeleteTopicsRequest => DeleteTopicsResponse;
    DeleteRecords = 21, up to 2, flexible from 2: DeleteRecordsRequest => DeleteRecordsResponse;
    InitProducerId = 22, up to 4, flexible from 2: InitProducerIdRequest => InitProducerIdResponse;
    DescribeAcls = 29, up to 3, flexible from 2: DescribeAclsRequest => DescribeAclsResponse;
    DescribeConfigs = 32, up to 4, flexible from 4: DescribeConfigsRequest => DescribeConfigsResponse;
    AlterConfigs = 33, up to 2, flexible from 2: AlterConfigsRequest => AlterConfigsResponse;
    SaslAuthenticate = 36, up to 2, flexible from 2: SaslAuthenticateRequest => SaslAuthenticateResponse;
    CreatePartitions = 37, up to 3, flexible from 2: CreatePartitionsRequest => CreatePartitionsResponse;
    DeleteGroups = 42, up to 2, flexible from 2: DeleteGroupsRequest => DeleteGroupsResponse;
    IncrementalAlterConfigs = 44, up to 1, flexible from 1:
        IncrementalAlterConfigsRequest => IncrementalAlterConfigsResponse;
    OffsetDelete = 47, up to 0: OffsetDeleteRequest => OffsetDeleteResponse;
}

impl ApiKey {
    /// The supported request with this code.
    pub fn from_code(code: i16) -> Option<ApiKey> {
        ApiKey::ALL.iter().copied().find(|key| key.code() == code)
    }

    /// The code in a request's header.
    pub fn code(self) -> i16 {
        self as i16
    }

    /// Whether this version uses compact encodings and tagged fields.
    pub(crate) fn is_flexible(self, version: i16) -> bool {
        self.first_flexible_version().is_some_and(|first| version >= first)
    }
}

impl ApiVersionsResponse {
    /// Lists every supported request.
    ///
    /// Every range starts at version 0, because librdkafka up to 2.11.0 turns features off when specific old versions are
    /// missing. A response with an error has the whole list too, because franz-go doesn't ask again.
    pub fn supported(error_code: ErrorCode) -> ApiVersionsResponse {
        let range = |key: &ApiKey| ApiVersionRange {
            api_key: key.code(),
            min_version: 0,
            max_version: key.max_version(),
        };
        ApiVersionsResponse {
            error_code,
            api_keys: ApiKey::ALL.iter().map(range).collect(),
            throttle_time_ms: 0,
        }
    }

    /// The highest version of a request that both this crate and the responding broker support.
    pub fn common_version(&self, api_key: ApiKey) -> Option<i16> {
        let range = self.api_keys.iter().find(|range| range.api_key == api_key.code())?;
        let version = range.max_version.min(api_key.max_version());
        (version >= range.min_version.max(0)).then_some(version)
    }
}
