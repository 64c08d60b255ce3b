"""Named streams with `azure-eventhub`, the REST API of Event Hubs, and `azure-eventgrid`."""

import contextlib
import datetime
import json
import uuid
from collections.abc import Iterator

import requests
from azure.core.credentials import AzureKeyCredential, AzureSasCredential
from azure.core.messaging import CloudEvent
from azure.eventgrid import EventGridEvent, EventGridPublisherClient, generate_sas
from azure.eventhub import EventData, EventHubProducerClient, TransportType

from kit import WAIT_S, case, equal, expect, hub, main, runner, until
from kit_events import Reading, client, connection_string
from kit_kafka import Sender, settings


@contextlib.contextmanager
def stream(partitions: int) -> Iterator[str]:
    """A new stream whose partitions all have a leader."""
    name = f"stream-{uuid.uuid4().hex[:8]}"
    path = f"/hub/streams/{name}"
    expect("PUT", path, body={"partitions": partitions})
    until("leaders", lambda: all(one.get("leader") for one in (expect("GET", path) or {})["partitionDetails"]))
    yield name
    expect("DELETE", path)


def service_key() -> str:
    """The primary key of the policy `service`."""
    return dict(part.split("=", 1) for part in hub()["connectionStrings"]["service"].split(";"))["SharedAccessKey"]


def read(name: str, partition: str, count: int) -> list[EventData]:
    """The first events of a partition."""
    consumer = client(TransportType.Amqp, {"EntityPath": name})
    reading = Reading(consumer, None, partition_id=partition, starting_position="-1")
    events = [reading.events.next(f"event {place + 1} of {count}") for place in range(count)]
    reading.close()
    return events


@case("events.streams.python.event_hubs", "lone")
def event_hubs() -> None:
    """AMQP and HTTPS senders agree on a key's partition, and a forwarded sender's ID is kept."""
    with stream(2) as name:
        text = connection_string(EntityPath=name)
        with EventHubProducerClient.from_connection_string(text, connection_verify=hub()["authority"]) as producer:
            equal(sorted(producer.get_partition_ids()), ["0", "1"], "partitions")
            forwarded = EventData("over AMQP")
            forwarded.properties = {"iothub-connection-device-id": "pump"}
            producer.send_batch([forwarded], partition_key="machine-1")
        token = runner.token(resource=f"https://localhost/{name}", key=service_key(), expiry=2**32, policy="service")
        headers = {"Authorization": token, "BrokerProperties": '{"PartitionKey":"machine-1"}'}
        response = requests.post(f"https://localhost/{name}/messages", "over HTTPS", headers=headers, timeout=WAIT_S)
        equal(response.status_code, 201, "the status")
        first, second = read(name, "1", 2)
        equal([first.body_as_str(), second.body_as_str()], ["over AMQP", "over HTTPS"], "bodies")
        equal(first.properties, {b"iothub-connection-device-id": b"pump"}, "properties")
        equal(second.partition_key, b"machine-1", "the partition key")


@case("events.streams.python.kafka_bytes", "lone")
def kafka_bytes() -> None:
    """A Kafka key or header that isn't text keeps its bytes, and so does a key that is too long for a partition key."""
    with stream(1) as name:
        binary, long = b"\x00\xff\xfe", b"k" * 70_000
        sender = Sender(settings())
        for key in (b"pump", binary, long):
            sender.send(name, key=key, value=b"21.5", headers=[("unit", b"C"), ("trace", binary)])
        sender.flush()
        events = read(name, "0", 3)
        equal(events[0].properties, {b"unit": b"C", b"trace": binary}, "properties")
        keys = [(event.partition_key, event.system_properties.get(b"x-opt-kafka-key")) for event in events]
        assert keys == [(b"pump", None), (None, binary), (None, long)], "the keys differ"


@case("events.streams.python.event_grid", "lone")
def event_grid() -> None:
    """Both schemas, with a key and with a shared access signature."""
    with stream(1) as name:
        endpoint = f"https://localhost/streams/{name}/api/events"
        expiry = datetime.datetime.now(datetime.UTC) + datetime.timedelta(hours=1)
        with EventGridPublisherClient(endpoint, AzureKeyCredential(service_key())) as publisher:
            publisher.send([EventGridEvent(subject="pump", event_type="Overheated", data={"n": 1}, data_version="2")])
        signature = AzureSasCredential(generate_sas(endpoint, service_key(), expiry))
        with EventGridPublisherClient(endpoint, signature) as publisher:
            publisher.send(CloudEvent(source="/plant", type="Repaired", data={"n": 2}))
        first, second = (json.loads(event.body_as_str()) for event in read(name, "0", 2))
        grid, cloud = EventGridEvent.from_dict(first), CloudEvent.from_dict(second)
        equal((grid.event_type, grid.data, grid.data_version), ("Overheated", {"n": 1}, "2"), "the Event Grid event")
        equal((cloud.type, cloud.data), ("Repaired", {"n": 2}), "the CloudEvent")


if __name__ == "__main__":
    main()
