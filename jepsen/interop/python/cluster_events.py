"""Event Hubs clients of a hub of three nodes: owner levels hold over nodes, and a leader dies under readers and senders."""

import threading

from azure.eventhub import EventData, TransportType

from kit import case, equal, main, runner, until
from kit_events import Reading, client, producer, send, sent

# The first of a cluster's cases to use a node that has just come back may wait for its connections.
RECONNECT_S = 120


def reading_at(node, device, **options):
    """A reader whose connection goes to this node."""
    runner.target(node=node)
    group = options.pop("group")
    return Reading(client(TransportType.Amqp, consumer_group=group), device, **options)


@case("cluster.events.python.owner_levels", "cluster")
def owner_levels():
    identity, found = sent("eh-levels", "one")
    device = identity["deviceId"]
    where = {"group": f"levels-{device}", "partition_id": str(found[0]["partition"]), "starting_position": "-1"}
    low = reading_at(0, device, owner_level=1, **where)
    equal(low.bodies(1), ["one"], "the first owner")
    high = reading_at(1, device, owner_level=2, **where)
    equal(high.bodies(1), ["one"], "the second owner, at another node")
    assert "stolen" in str(low.errors.next("the first owner's loss")).lower()
    low.close()
    for node, level in ((2, 1), (0, None)):
        late = reading_at(node, device, owner_level=level, **where)
        error = late.errors.next(f"refusal of level {level} at node {node}")
        assert "stolen" in str(error).lower() and late.events.empty(), repr(error)
        late.close()
    send(identity, "two")
    equal(high.bodies(1), ["two"], "the owner reads on")
    # The owner dies with its node: it holds nobody off, whatever the level.
    runner.target(node=2)
    runner.kill(node=1)
    # Or the SDK would come back at another node, and be the owner again. Its dead node hears nothing of this.
    high.close()

    def succeeds():
        heir = reading_at(2, device, owner_level=0, **where)
        until("an event or a refusal", lambda: not (heir.events.empty() and heir.errors.empty()), RECONNECT_S)
        if heir.events.empty():
            heir.close()
            return None
        return heir

    heir = until("one of a lower level has its place", succeeds, RECONNECT_S)
    equal(heir.bodies(2), ["one", "two"], "the heir")
    heir.close()


@case("cluster.events.python.failover", "cluster")
def failover():
    """Every event that was acknowledged is read, once and in order, though the node of all clients dies."""
    identity, found = sent("eh-failover", "first")
    partition = str(found[0]["partition"])
    node = runner.leader(device=identity["deviceId"])
    runner.target(node=node)
    sender = producer(TransportType.Amqp, retry_total=0)
    consumer = client(TransportType.Amqp, retry_total=20)
    reading = Reading(consumer, None, partition_id=partition, starting_position="-1")
    acknowledged, events, stop = [], [], threading.Event()

    def produce():
        number = 0
        while not stop.wait(0.01):
            body = f"{identity['deviceId']} {number}"
            try:
                sender.send_event(EventData(body), partition_id=partition)
            except Exception as error:  # unknown or failed: it may be stored or not
                print(body, repr(error))
            else:
                acknowledged.append(body)
            number += 1

    def read():
        while not reading.events.empty():
            event = reading.events.next("event")
            events.append((event.sequence_number, event.body_as_str()))
        return {body for _, body in events}

    thread = threading.Thread(target=produce, daemon=True)
    thread.start()
    until("events are sent and read", lambda: len(acknowledged) >= 50 and len(read()) >= 50)
    runner.target(node=(node + 1) % 3)
    runner.kill(node=node)
    before = len(acknowledged), len(read())
    until(
        "sending and reading go on",
        lambda: len(acknowledged) >= before[0] + 50 and len(read()) >= before[1] + 50,
        RECONNECT_S,
    )
    stop.set()
    thread.join(RECONNECT_S)
    until("every acknowledged event is read", lambda: set(acknowledged) <= read())
    numbers = [number for number, _ in events]
    equal(numbers, sorted(set(numbers)), "order of the events")
    reading.close()
    sender.close()


main()
