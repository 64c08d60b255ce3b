//! Answers Metadata and FindCoordinator. Metadata creates topics only if the setting `kafka` allows it.

use std::collections::BTreeSet;

use fleetline_access::Action;
use fleetline_hub::named_streams::check_name;
use fleetline_kafka::{
    ApiKey, ErrorCode, FindCoordinatorRequest, FindCoordinatorResponse, FoundCoordinator, MetadataRequest,
    MetadataResponse, MetadataTopic,
};

use crate::brokers::Layout;
use crate::client::Client;
use crate::errors::Refusal;
use crate::produce::no_transactions;
use crate::topic_admin;
use crate::topics::{self, Topic};

/// The maximum number of partitions in a response. No hub has more, but a request can spell a name in many ways.
const PARTITIONS_MAX: u32 = 100_000;
/// The `key_type` of a consumer group.
const GROUP_KEY: i8 = 0;
/// The first version of FindCoordinator with a list of keys.
const FIRST_BATCHED_VERSION: i16 = 4;

pub(crate) async fn describe(client: Client<'_>, request: MetadataRequest) -> MetadataResponse {
    let front = client.front;
    let is_unknown = |name: &String| front.topics.find(name).is_none();
    if request.topics.as_ref().is_none_or(|names| names.iter().any(is_unknown)) {
        front.topics.refresh().await;
        if let (Some(names), true) = (&request.topics, request.allow_auto_topic_creation) {
            topic_admin::create_missing(client, names).await;
        }
    }
    let layout = client.layout().await;
    let topics = match request.topics {
        Some(names) => named_topics(client, &layout, names),
        None => {
            let settings = front.devices.settings();
            let mut all = front.topics.all();
            all.retain(|topic| client.login.may(&settings, Action::DescribeEventHubs, &topic.name));
            all.into_iter().map(|topic| described(&layout, topic)).collect()
        }
    };
    MetadataResponse {
        brokers: layout.brokers,
        cluster_id: Some(layout.placement.cluster),
        // Every node can change the streams.
        controller_id: layout.this,
        topics,
        ..MetadataResponse::default()
    }
}

fn named_topics(client: Client<'_>, layout: &Layout, names: Vec<String>) -> Vec<MetadataTopic> {
    let mut partitions = 0;
    let mut topics = Vec::new();
    for name in names.into_iter().collect::<BTreeSet<String>>() {
        match topics::open(client, Action::DescribeEventHubs, &name) {
            Ok(topic) if partitions < PARTITIONS_MAX => {
                partitions += topic.partitions;
                topics.push(described(layout, topic));
            }
            Ok(_) => break,
            Err(mut refusal) => {
                // Clients would keep waiting for a topic that can never exist.
                if let (ErrorCode::UNKNOWN_TOPIC_OR_PARTITION, Err(error)) = (refusal.code, check_name(&name))
                {
                    refusal = Refusal::new(ErrorCode::INVALID_TOPIC_EXCEPTION, error.to_string());
                }
                refusal.report(client.address(), ApiKey::Metadata, &name);
                topics.push(MetadataTopic { error_code: refusal.code, name, ..MetadataTopic::default() });
            }
        }
    }
    topics
}

fn described(layout: &Layout, topic: Topic) -> MetadataTopic {
    let partitions =
        (0..).map_while(|index| Some(layout.partition(index, topic.partition(index)?))).collect();
    MetadataTopic { name: topic.name, partitions, ..MetadataTopic::default() }
}

pub(crate) async fn find_coordinators(
    client: Client<'_>,
    version: i16,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    let layout = client.layout().await;
    let FindCoordinatorRequest { key, key_type, coordinator_keys } = request;
    if version >= FIRST_BATCHED_VERSION {
        let coordinators =
            coordinator_keys.into_iter().map(|key| coordinator(client, &layout, key_type, key));
        return FindCoordinatorResponse { coordinators: coordinators.collect(), ..Default::default() };
    }
    let FoundCoordinator { node_id, host, port, error_code, error_message, .. } =
        coordinator(client, &layout, key_type, key);
    FindCoordinatorResponse { error_code, error_message, node_id, host, port, ..Default::default() }
}

fn coordinator(client: Client<'_>, layout: &Layout, key_type: i8, key: String) -> FoundCoordinator {
    let refusal = if key_type != GROUP_KEY {
        no_transactions()
    } else if let Some(broker) =
        client.front.groups.coordinator(&key).and_then(|node| layout.broker_for(node))
    {
        let (node_id, host, port) = (broker.node_id, broker.host.clone(), broker.port);
        return FoundCoordinator { key, node_id, host, port, ..FoundCoordinator::default() };
    } else {
        Refusal::new(
            ErrorCode::COORDINATOR_NOT_AVAILABLE,
            "the group's partition has no leader at the moment",
        )
    };
    refusal.report(client.address(), ApiKey::FindCoordinator, "");
    FoundCoordinator {
        key,
        error_code: refusal.code,
        error_message: Some(refusal.message),
        ..Default::default()
    }
}
