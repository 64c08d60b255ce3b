package cases;

import static cases.Kit.WAIT_MS;
import static cases.Kit.check;
import static cases.Kit.equal;
import static cases.Kit.fails;
import static cases.Kit.id;
import static cases.Kit.newDevice;
import static cases.Kit.until;

import cases.Device.Transport;
import cases.Kit.Inbox;
import com.azure.core.amqp.AmqpRetryOptions;
import com.azure.core.amqp.AmqpTransportType;
import com.azure.core.amqp.exception.AmqpErrorCondition;
import com.azure.core.amqp.exception.AmqpException;
import com.azure.messaging.eventhubs.EventData;
import com.azure.messaging.eventhubs.EventDataBatch;
import com.azure.messaging.eventhubs.EventHubBufferedProducerClient;
import com.azure.messaging.eventhubs.EventHubBufferedProducerClientBuilder;
import com.azure.messaging.eventhubs.EventHubClientBuilder;
import com.azure.messaging.eventhubs.EventHubConsumerAsyncClient;
import com.azure.messaging.eventhubs.EventHubConsumerClient;
import com.azure.messaging.eventhubs.EventHubProducerClient;
import com.azure.messaging.eventhubs.EventProcessorClient;
import com.azure.messaging.eventhubs.EventProcessorClientBuilder;
import com.azure.messaging.eventhubs.PartitionProperties;
import com.azure.messaging.eventhubs.models.CreateBatchOptions;
import com.azure.messaging.eventhubs.models.EventPosition;
import com.azure.messaging.eventhubs.models.PartitionEvent;
import com.azure.messaging.eventhubs.models.ReceiveOptions;
import com.azure.messaging.eventhubs.models.SendOptions;
import com.microsoft.azure.sdk.iot.device.DeviceClient;
import com.microsoft.azure.sdk.iot.device.Message;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Date;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.TreeSet;
import java.util.UUID;
import java.util.stream.IntStream;
import reactor.core.Disposable;
import reactor.core.Disposables;

/**
 * {@code azure-messaging-eventhubs} (Java): {@code events.java.tcp.…}, {@code events.java.ws.…}.
 *
 * <p>Other cases send into the same partitions: each looks for texts of its own.
 */
final class Events {
    static final List<String> PARTITIONS = List.of("0", "1", "2", "3");
    private static final Duration WAIT = Duration.ofMillis(WAIT_MS);

    private interface Body {
        void run(AmqpTransportType transport) throws Exception;
    }

    private Events() {}

    static void register() {
        both("partitions", "single", Events::partitions);
        both("many_partitions", "single", Events::manyPartitions);
        both("producer", "single", Events::producer);
        both("property_types", "single", Events::propertyTypes);
        both("keys", "single", Events::keys);
        both("processors", "single", Events::processors);
        both("owner_level", "single", Events::ownerLevel);
        both("refused", "single", Events::refused);
        // Nobody else may send meanwhile.
        Runner.test("events.java.lag", "lone", Events::lag);
    }

    private static void both(String name, String kind, Body body) {
        Runner.test("events.java.tcp." + name, kind, () -> body.run(AmqpTransportType.AMQP));
        Runner.test("events.java.ws." + name, kind, () -> body.run(AmqpTransportType.AMQP_WEB_SOCKETS));
    }

    /** The connection string of a service, as an event hub's. */
    static String connectionString(String hub) {
        String service = Kit.policy("service").replaceFirst("HostName=([^;]*)", "Endpoint=sb://$1/");
        return service + ";EntityPath=" + hub;
    }

    static String hubName() {
        return Kit.hostName().split("\\.")[0];
    }

    static EventHubClientBuilder builder(AmqpTransportType transport) {
        return new EventHubClientBuilder()
                .connectionString(connectionString(hubName()))
                .transportType(transport)
                .consumerGroup(EventHubClientBuilder.DEFAULT_CONSUMER_GROUP_NAME);
    }

    /** A text that nobody else sends. */
    static String mark(String what) {
        return what + "-" + UUID.randomUUID();
    }

    /** Puts an event into a partition. */
    static void send(String partition, String text) {
        try (EventHubProducerClient producer = builder(AmqpTransportType.AMQP).buildProducerClient()) {
            producer.send(List.of(new EventData(text)), new SendOptions().setPartitionId(partition));
        }
    }

    /** What comes behind {@code from} and begins with {@code mark}, as soon as there are so many. */
    private static List<EventData> read(
            AmqpTransportType transport, String partition, long from, String mark, int count) {
        List<EventData> found = new ArrayList<>();
        EventPosition position = EventPosition.fromSequenceNumber(from);
        try (EventHubConsumerClient consumer = builder(transport).buildConsumerClient()) {
            while (found.size() < count) {
                int before = found.size();
                for (PartitionEvent event : consumer.receiveFromPartition(partition, 100, position, WAIT)) {
                    position = EventPosition.fromSequenceNumber(event.getData().getSequenceNumber());
                    if (event.getData().getBodyAsString().startsWith(mark)) {
                        found.add(event.getData());
                    }
                    if (found.size() == count) {
                        return found;
                    }
                }
                check(found.size() > before || position.getSequenceNumber() > from, "nothing came of " + mark);
            }
        }
        return found;
    }

    private static List<String> texts(List<EventData> events) {
        return events.stream().map(EventData::getBodyAsString).toList();
    }

    private static void partitions(AmqpTransportType transport) {
        try (EventHubConsumerClient consumer = builder(transport).buildConsumerClient()) {
            equal(consumer.getPartitionIds().stream().toList(), PARTITIONS, "partitions");
            equal(consumer.getEventHubProperties().getName(), hubName(), "name");
            PartitionProperties partition = consumer.getPartitionProperties("3");
            equal(partition.getId(), "3", "partition");
            check(partition.getLastEnqueuedSequenceNumber() >= -1, "last number " + partition);
        }
    }

    /** Each partition twice, on one connection. */
    private static void manyPartitions(AmqpTransportType transport) throws Exception {
        String mark = mark("many");
        Inbox<String> found = new Inbox<>();
        Disposable.Composite readers = Disposables.composite();
        EventHubConsumerAsyncClient consumer = builder(transport).buildAsyncConsumerClient();
        Map<String, EventPosition> ends = new TreeMap<>();
        try (EventHubProducerClient producer = builder(transport).buildProducerClient()) {
            for (String partition : PARTITIONS) {
                long last = producer.getPartitionProperties(partition).getLastEnqueuedSequenceNumber();
                ends.put(partition, EventPosition.fromSequenceNumber(last));
                producer.send(List.of(new EventData(mark)), new SendOptions().setPartitionId(partition));
            }
            for (int reader = 0; reader < 2; reader += 1) {
                ends.forEach((partition, end) -> readers.add(consumer.receiveFromPartition(partition, end)
                        .filter(event -> event.getData().getBodyAsString().equals(mark))
                        .subscribe(_ -> found.put(partition))));
            }
            List<String> wanted = new ArrayList<>(PARTITIONS);
            wanted.addAll(PARTITIONS);
            while (!wanted.isEmpty()) {
                wanted.remove(found.next("events of partitions " + wanted));
            }
        }
        readers.dispose();
        consumer.close();
    }

    /** One event, a batch, a large one, one that is too large; read from where they begin. */
    private static void producer(AmqpTransportType transport) {
        String mark = mark("producer");
        SendOptions to = new SendOptions().setPartitionId("2");
        try (EventHubProducerClient producer = builder(transport).buildProducerClient()) {
            long before = producer.getPartitionProperties("2").getLastEnqueuedSequenceNumber();
            producer.send(List.of(new EventData(mark)), to);
            List<String> wanted = new ArrayList<>(List.of(mark));
            EventDataBatch batch = producer.createBatch(new CreateBatchOptions().setPartitionId("2"));
            for (int number = 0; number < 100; number += 1) {
                wanted.add(mark + number);
                check(batch.tryAdd(new EventData(mark + number)), "no room in the batch");
            }
            producer.send(batch);
            String large = mark + "x".repeat(900_000);
            wanted.add(large);
            producer.send(List.of(new EventData(large)), to);
            AmqpException error = fails("2 MB", AmqpException.class, () -> producer.send(
                    List.of(new EventData("x".repeat(2_000_000))), to));
            equal(error.getErrorCondition(), AmqpErrorCondition.LINK_PAYLOAD_SIZE_EXCEEDED, "2 MB");
            equal(texts(read(transport, "2", before, mark, wanted.size())), wanted, "events");
        }
    }

    /** Application properties are what they were. */
    private static void propertyTypes(AmqpTransportType transport) {
        String mark = mark("types");
        Map<String, Object> sent = new HashMap<>(Map.of("int", 42, "long", 1L << 40, "byte", (byte) 7, "bool", true));
        sent.putAll(Map.of("float", 0.5f, "double", 1.5, "text", "blue", "uuid", UUID.randomUUID()));
        sent.put("time", new Date(1_700_000_000_123L));
        EventData event = new EventData(mark);
        event.getProperties().putAll(sent);
        event.setMessageId("a/b c").setContentType("application/json").setCorrelationId("c-1");
        try (EventHubProducerClient producer = builder(transport).buildProducerClient()) {
            long before = producer.getPartitionProperties("1").getLastEnqueuedSequenceNumber();
            producer.send(List.of(event), new SendOptions().setPartitionId("1"));
            EventData found = read(transport, "1", before, mark, 1).getFirst();
            sent.forEach((name, value) -> equal(found.getProperties().get(name), value, name));
            equal(
                    List.of(found.getMessageId(), found.getContentType(), found.getCorrelationId()),
                    List.of("a/b c", "application/json", "c-1"),
                    "properties");
        }
    }

    /** Events of one key are in one partition, in their order; whoever sends them. */
    private static void keys(AmqpTransportType transport) {
        String mark = mark("keys");
        Inbox<Throwable> failures = new Inbox<>();
        Map<String, Long> before = new TreeMap<>();
        try (EventHubProducerClient producer = builder(transport).buildProducerClient()) {
            PARTITIONS.forEach(partition -> before.put(
                    partition, producer.getPartitionProperties(partition).getLastEnqueuedSequenceNumber()));
            producer.send(List.of(new EventData(mark + "a0")), new SendOptions().setPartitionKey(mark + "a"));
            producer.send(List.of(new EventData(mark + "a1")), new SendOptions().setPartitionKey(mark + "a"));
        }
        EventHubBufferedProducerClient buffered = new EventHubBufferedProducerClientBuilder()
                .connectionString(connectionString(hubName()))
                .transportType(transport)
                .onSendBatchFailed(failed -> failures.put(failed.getThrowable()))
                .onSendBatchSucceeded(_ -> {})
                .buildClient();
        for (int number = 0; number < 40; number += 1) {
            String key = mark + "bcde".charAt(number % 4);
            buffered.enqueueEvent(new EventData(key + number / 4), new SendOptions().setPartitionKey(key));
        }
        buffered.flush();
        buffered.close();
        equal(failures.count(), 0, "failed batches");
        Map<String, List<String>> byKey = new TreeMap<>();
        try (EventHubConsumerClient consumer = builder(transport).buildConsumerClient()) {
            for (String partition : PARTITIONS) {
                long end = consumer.getPartitionProperties(partition).getLastEnqueuedSequenceNumber();
                long at = before.get(partition);
                while (at < end) {
                    EventPosition from = EventPosition.fromSequenceNumber(at);
                    for (PartitionEvent event : consumer.receiveFromPartition(partition, 10, from, WAIT)) {
                        at = event.getData().getSequenceNumber();
                        String key = event.getData().getPartitionKey();
                        if (key != null && key.startsWith(mark)) {
                            String text = event.getData().getBodyAsString().substring(key.length());
                            byKey.computeIfAbsent(key + " in " + partition, _ -> new ArrayList<>()).add(text);
                        }
                        // It would wait for ten.
                        if (at >= end) {
                            break;
                        }
                    }
                }
            }
        }
        equal(byKey.size(), 5, "keys with their partitions " + byKey.keySet());
        byKey.forEach((key, texts) -> equal(
                texts, IntStream.range(0, texts.size()).mapToObj(String::valueOf).toList(), "order of " + key));
    }

    /** Two processors share the partitions; what one has done isn't done again by the other one. */
    private static void processors(AmqpTransportType transport) throws Exception {
        CheckpointsInMemory store = new CheckpointsInMemory();
        String mark = mark("processors");
        Inbox<String> done = new Inbox<>();
        try (EventHubProducerClient producer = builder(transport).buildProducerClient()) {
            Map<String, EventPosition> ends = new HashMap<>();
            for (String partition : PARTITIONS) {
                long last = producer.getPartitionProperties(partition).getLastEnqueuedSequenceNumber();
                ends.put(partition, EventPosition.fromSequenceNumber(last));
            }
            EventProcessorClient first = processor(transport, store, ends, mark, done);
            first.start();
            all(producer, mark + "a", done);
            EventProcessorClient second = processor(transport, store, ends, mark, done);
            second.start();
            until("each has two partitions", () -> store.shares().equals(List.of(2L, 2L)));
            first.stop();
            until("the second has every partition", () -> store.shares().equals(List.of(4L)));
            int before = done.count();
            all(producer, mark + "b", done);
            equal(done.count() - before, PARTITIONS.size(), "events that are done after a change of hands");
            second.stop();
        }
    }

    private static void all(EventHubProducerClient producer, String text, Inbox<String> done) throws Exception {
        TreeSet<String> wanted = new TreeSet<>();
        for (String partition : PARTITIONS) {
            wanted.add(text + partition);
            producer.send(List.of(new EventData(text + partition)), new SendOptions().setPartitionId(partition));
        }
        while (!wanted.isEmpty()) {
            wanted.remove(done.next("processed events " + wanted));
        }
    }

    private static EventProcessorClient processor(
            AmqpTransportType transport,
            CheckpointsInMemory store,
            Map<String, EventPosition> from,
            String mark,
            Inbox<String> done) {
        return new EventProcessorClientBuilder()
                .connectionString(connectionString(hubName()))
                .transportType(transport)
                .consumerGroup(mark)
                .checkpointStore(store)
                .initialPartitionEventPosition(from)
                .loadBalancingUpdateInterval(Duration.ofSeconds(1))
                .partitionOwnershipExpirationInterval(Duration.ofSeconds(20))
                .processEvent(context -> {
                    context.updateCheckpoint();
                    String text = context.getEventData().getBodyAsString();
                    if (text.startsWith(mark)) {
                        done.put(text);
                    }
                })
                .processError(context -> System.out.println("a processor: " + context.getThrowable()))
                .buildEventProcessorClient();
    }

    /** Who has the higher level reads; the other one is told. */
    private static void ownerLevel(AmqpTransportType transport) throws Exception {
        String group = mark("owners");
        EventHubConsumerAsyncClient consumer =
                builder(transport).consumerGroup(group).buildAsyncConsumerClient();
        Inbox<Throwable> losses = new Inbox<>();
        Inbox<String> found = new Inbox<>();
        EventPosition start = EventPosition.earliest();
        try (EventHubProducerClient producer = builder(transport).buildProducerClient()) {
            producer.send(List.of(new EventData(group)), new SendOptions().setPartitionId("0"));
        }
        Disposable low = consumer.receiveFromPartition("0", start, new ReceiveOptions().setOwnerLevel(1L))
                .subscribe(_ -> found.put("low"), losses::put);
        equal(found.next("an event for the first owner"), "low", "owner");
        Disposable high = consumer.receiveFromPartition("0", start, new ReceiveOptions().setOwnerLevel(2L))
                .subscribe(_ -> found.put("high"), losses::put);
        Throwable loss = losses.next("the first owner's loss");
        equal(((AmqpException) loss).getErrorCondition(), AmqpErrorCondition.LINK_STOLEN, "loss");
        while (found.next("an event for the second owner").equals("low")) {}
        low.dispose();
        high.dispose();
        consumer.close();
    }

    /** Mistakes that no retry mends are told as such. */
    private static void refused(AmqpTransportType transport) {
        String wrong = Kit.withWrongKey(connectionString(hubName()));
        refusal("a wrong key", builder(transport).connectionString(wrong), "0");
        refusal("an unknown hub", builder(transport).connectionString(connectionString("no-such-hub")), "0");
        refusal("an unknown partition", builder(transport), "99");
    }

    private static void refusal(String what, EventHubClientBuilder builder, String partition) {
        AmqpRetryOptions once = new AmqpRetryOptions().setMaxRetries(0).setTryTimeout(WAIT);
        try (EventHubConsumerClient consumer = builder.retryOptions(once).buildConsumerClient()) {
            RuntimeException error =
                    fails(what, RuntimeException.class, () -> consumer.getPartitionProperties(partition));
            System.out.println(what + ": " + error);
            boolean isPassing = error instanceof AmqpException told && told.isTransient();
            check(!isPassing, what + " is told to be passing: " + error);
        }
    }

    /** Who has read all of a device that has left is at the partition's end. */
    private static void lag() throws Exception {
        var identity = newDevice("java-lag");
        DeviceClient device = cases.Device.opened(identity, Transport.MQTT);
        device.sendEvent(new Message("the last word"), WAIT_MS);
        String partition = Kit.records(id(identity), 1).getFirst().get("partition").getAsString();
        device.close();
        until("it has left", () -> Kit.expect("GET", "/devices/" + id(identity), null)
                .getAsJsonObject()
                .get("connectionState")
                .getAsString()
                .equals("Disconnected"));
        List<EventData> found = read(AmqpTransportType.AMQP, partition, -1, "the last word", 1);
        try (EventHubConsumerClient consumer = builder(AmqpTransportType.AMQP).buildConsumerClient()) {
            long read = found.getFirst().getSequenceNumber();
            until("no event is left, as tools count them", () -> {
                return consumer.getPartitionProperties(partition).getLastEnqueuedSequenceNumber() == read;
            });
        }
    }
}
