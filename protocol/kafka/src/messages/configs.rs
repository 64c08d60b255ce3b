//! The configuration of topics and brokers: DescribeConfigs, AlterConfigs and IncrementalAlterConfigs.

use crate::error_code::ErrorCode;
use crate::wire::structs;

structs! {
    /// Reads the configuration of resources.
    DescribeConfigsRequest {
        resources: Vec<DescribeConfigsResource>,
        include_synonyms: bool [1..],
        include_documentation: bool [3..],
    }
    /// A resource whose configuration to read.
    DescribeConfigsResource {
        /// 2 is a topic, and 4 is a broker.
        resource_type: i8,
        resource_name: String,
        /// `None` asks for all entries.
        configuration_keys: Option<Vec<String>>,
    }
    /// The response to a [`DescribeConfigsRequest`].
    DescribeConfigsResponse {
        throttle_time_ms: i32,
        results: Vec<DescribeConfigsResult>,
    }
    /// The configuration of one resource.
    DescribeConfigsResult {
        error_code: ErrorCode,
        error_message: Option<String>,
        resource_type: i8,
        resource_name: String,
        configs: Vec<DescribedConfig>,
    }
    /// A configuration entry and where its value comes from.
    DescribedConfig {
        name: String,
        value: Option<String>,
        read_only: bool,
        is_default: bool [0],
        /// 1 is the topic, 4 is the broker's file, and 5 is the default.
        config_source: i8 [1..] = -1,
        is_sensitive: bool,
        synonyms: Vec<ConfigSynonym> [1..],
        /// 1 is a boolean, 2 a string, 3 an int, 5 a long, and 7 a list.
        config_type: i8 [3..],
        documentation: Option<String> [3..],
    }
    /// Another entry that can supply the value.
    ConfigSynonym {
        name: String,
        value: Option<String>,
        source: i8,
    }

    /// Replaces the configuration of resources.
    AlterConfigsRequest {
        resources: Vec<AlterConfigsResource>,
        validate_only: bool,
    }
    /// The new configuration of one resource.
    AlterConfigsResource {
        resource_type: i8,
        resource_name: String,
        configs: Vec<ConfigEntry>,
    }
    /// A configuration entry.
    ConfigEntry {
        name: String,
        value: Option<String>,
    }
    /// The response to an [`AlterConfigsRequest`].
    AlterConfigsResponse {
        throttle_time_ms: i32,
        responses: Vec<AlterConfigsResult>,
    }
    /// The result of changing one resource.
    AlterConfigsResult {
        error_code: ErrorCode,
        error_message: Option<String>,
        resource_type: i8,
        resource_name: String,
    }

    /// Changes single configuration entries of resources.
    IncrementalAlterConfigsRequest {
        resources: Vec<IncrementalAlterConfigsResource>,
        validate_only: bool,
    }
    /// The changes to one resource.
    IncrementalAlterConfigsResource {
        resource_type: i8,
        resource_name: String,
        configs: Vec<ConfigChange>,
    }
    /// A change to one configuration entry.
    ConfigChange {
        name: String,
        /// 0 sets, 1 deletes, 2 appends, and 3 subtracts.
        config_operation: i8,
        value: Option<String>,
    }
    /// The response to an [`IncrementalAlterConfigsRequest`].
    IncrementalAlterConfigsResponse {
        throttle_time_ms: i32,
        responses: Vec<AlterConfigsResult>,
    }
}
