package cases;

import static cases.Kit.check;
import static cases.Kit.equal;
import static cases.Kit.fails;
import static cases.Kit.until;

import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.Config;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.clients.admin.DescribeClusterOptions;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.errors.TopicExistsException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** The Kafka endpoint with Apache Kafka's own {@code kafka-clients}. */
final class Kafka {
    private static final String KIND = "lone/kafka";

    private Kafka() {}

    static void register() {
        Runner.test("kafka.java.producer", KIND, Kafka::producer);
        Runner.test("kafka.java.groups", KIND, Kafka::groups);
        Runner.test("kafka.java.admin", KIND, Kafka::admin);
    }

    /** The settings that the manual gives, and then further names and values in turn. */
    private static Map<String, Object> settings(String policy, Object... more) {
        int port = Kit.runner("info").getAsJsonObject().getAsJsonObject("hub").getAsJsonObject("ports").get("kafka")
                .getAsInt();
        Map<String, Object> settings = new HashMap<>();
        settings.put("bootstrap.servers", "127.0.0.1:" + port);
        settings.put("security.protocol", "SASL_SSL");
        settings.put("sasl.mechanism", "PLAIN");
        settings.put(
                "sasl.jaas.config",
                "org.apache.kafka.common.security.plain.PlainLoginModule required username=\"$ConnectionString\""
                        + " password=\"" + Kit.policy(policy) + "\";");
        settings.put("ssl.truststore.type", "PEM");
        settings.put("ssl.truststore.location", System.getenv("SSL_CERT_FILE"));
        settings.put("default.api.timeout.ms", Kit.WAIT_MS);
        settings.put("max.block.ms", Kit.WAIT_MS);
        for (int at = 0; at < more.length; at += 2) {
            settings.put((String) more[at], more[at + 1]);
        }
        return settings;
    }

    private static KafkaProducer<String, String> newProducer(Object... more) {
        return new KafkaProducer<>(settings("service", more), new StringSerializer(), new StringSerializer());
    }

    private static KafkaConsumer<String, String> newConsumer(Object... more) {
        Map<String, Object> settings = settings("service", more);
        settings.put("auto.offset.reset", "earliest");
        settings.put("enable.auto.commit", false);
        return new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
    }

    private static String newTopic() {
        String name = "java-" + UUID.randomUUID();
        Kit.expect("PUT", "/hub/streams/" + name, Map.of("partitions", 1));
        return name;
    }

    private static List<ConsumerRecord<String, String>> read(KafkaConsumer<String, String> consumer, int count)
            throws Exception {
        List<ConsumerRecord<String, String>> records = new ArrayList<>();
        until(count + " records", () -> {
            consumer.poll(Duration.ofMillis(100)).forEach(records::add);
            return records.size() >= count;
        });
        return records;
    }

    /** The default producer is idempotent, and has several small batches in flight here. */
    private static void producer() throws Exception {
        String topic = newTopic();
        List<String> sent = new ArrayList<>();
        for (String compression : List.of("none", "gzip", "snappy", "lz4", "zstd")) {
            try (var producer = newProducer("compression.type", compression, "batch.size", 200)) {
                for (int number = 0; number < 40; number += 1) {
                    String value = compression + " " + number;
                    var record = new ProducerRecord<String, String>(topic, 0, 1000L + sent.size(), "key", value);
                    record.headers().add("unit", "C".getBytes(StandardCharsets.UTF_8));
                    producer.send(record);
                    sent.add(value);
                }
            }
        }
        List<TopicPartition> partitions = List.of(new TopicPartition(topic, 0));
        try (var consumer = newConsumer()) {
            consumer.assign(partitions);
            List<ConsumerRecord<String, String>> records = read(consumer, sent.size());
            equal(records.stream().map(ConsumerRecord::value).toList(), sent, "values");
            ConsumerRecord<String, String> last = records.get(199);
            String unit = new String(last.headers().lastHeader("unit").value(), StandardCharsets.UTF_8);
            equal(last.offset() + " " + last.timestamp() + " " + last.key() + " " + unit, "199 1199 key C", "record");
            equal(consumer.endOffsets(partitions).get(partitions.getFirst()), 200L, "end offset");
        }
        try (var producer = newProducer("transactional.id", topic)) {
            KafkaException error = fails("initTransactions", KafkaException.class, producer::initTransactions);
            String text = error + " " + error.getCause();
            check(text.contains("doesn't support Kafka transactions"), text);
        }
    }

    /** The next member continues at the commit, and an admin client sees and deletes the group. */
    private static void groups() throws Exception {
        String topic = newTopic();
        String group = "group-" + UUID.randomUUID();
        try (var producer = newProducer()) {
            for (String value : List.of("first", "second")) {
                producer.send(new ProducerRecord<>(topic, value)).get();
                try (var consumer = newConsumer("group.id", group)) {
                    consumer.subscribe(List.of(topic));
                    equal(read(consumer, 1).getFirst().value(), value, "first record of a new member");
                    consumer.commitSync();
                }
            }
        }
        try (Admin admin = Admin.create(settings("service"))) {
            var offsets = admin.listConsumerGroupOffsets(group).partitionsToOffsetAndMetadata().get();
            equal(offsets.get(new TopicPartition(topic, 0)).offset(), 2L, "committed offset");
            check(isListed(admin, group), "the group is listed");
            until("the group is empty", () -> {
                var described = admin.describeConsumerGroups(List.of(group)).all().get();
                return described.get(group).members().isEmpty();
            });
            admin.deleteConsumerGroups(List.of(group)).all().get();
            check(!isListed(admin, group), "the group is no longer listed");
        }
    }

    private static boolean isListed(Admin admin, String group) throws Exception {
        return admin.listGroups().all().get().stream().anyMatch(listed -> listed.groupId().equals(group));
    }

    private static void admin() throws Exception {
        String name = "java-" + UUID.randomUUID();
        try (Admin admin = Admin.create(settings("iothubowner"))) {
            var withOperations = new DescribeClusterOptions().includeAuthorizedOperations(true);
            equal(admin.describeCluster(withOperations).nodes().get().size(), 1, "brokers");
            NewTopic topic = new NewTopic(name, 2, (short) 1).configs(Map.of("cleanup.policy", "compact"));
            admin.createTopics(List.of(topic)).all().get();
            var again = admin.createTopics(List.of(topic)).all();
            fails("a second creation", TopicExistsException.class, () -> again.get());
            var described = admin.describeTopics(List.of(name)).allTopicNames().get();
            equal(described.get(name).partitions().size(), 2, "partitions");

            ConfigResource resource = new ConfigResource(ConfigResource.Type.TOPIC, name);
            Map<ConfigResource, Collection<AlterConfigOp>> changes = new HashMap<>();
            ConfigEntry entry = new ConfigEntry("retention.bytes", "2000000");
            changes.put(resource, List.of(new AlterConfigOp(entry, AlterConfigOp.OpType.SET)));
            admin.incrementalAlterConfigs(changes).all().get();
            Config config = admin.describeConfigs(List.of(resource)).all().get().get(resource);
            equal(config.get("cleanup.policy").value(), "compact", "cleanup.policy");
            equal(config.get("retention.bytes").value(), "2000000", "retention.bytes");

            admin.deleteTopics(List.of(name)).all().get();
            check(!admin.listTopics().names().get().contains(name), "the topic is no longer listed");
        }
    }
}
