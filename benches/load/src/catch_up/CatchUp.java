// Apache Kafka's Java clients as the load of `fleetline-bench catch-up`.
//
// Arguments: a broker's address, and then `fill PARTITIONS RECORDS BYTES`, `read`, or `read GROUP`.
// `readers.rs` describes the input and output of `read`. Any failure ends the process.

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Properties;
import java.util.concurrent.atomic.AtomicReference;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

public class CatchUp {
    static final String TOPIC = "backlog";
    /** The records of a batch of Fleetline's producer. So many go to one partition in a row. */
    static final int RECORDS_IN_A_ROW = 58;

    static volatile long count;

    public static void main(String[] arguments) throws Exception {
        Properties properties = new Properties();
        properties.put("bootstrap.servers", arguments[0]);
        if (arguments[1].equals("fill")) {
            fill(properties, Integer.parseInt(arguments[2]), Long.parseLong(arguments[3]), Integer.parseInt(arguments[4]));
        } else {
            read(properties, arguments.length > 2 ? arguments[2] : null);
        }
    }

    static void fill(Properties properties, int partitions, long records, int bytes) throws Exception {
        try (Admin admin = Admin.create(properties)) {
            admin.createTopics(List.of(new NewTopic(TOPIC, Optional.of(partitions), Optional.empty()))).all().get();
        }
        properties.put("batch.size", "65536");
        byte[] value = "x".repeat(bytes).getBytes();
        AtomicReference<Exception> failure = new AtomicReference<>();
        try (var producer = new KafkaProducer<>(properties, new ByteArraySerializer(), new ByteArraySerializer())) {
            for (long number = 0; number < records && failure.get() == null; number++) {
                int partition = (int) (number / RECORDS_IN_A_ROW % partitions);
                producer.send(new ProducerRecord<>(TOPIC, partition, null, value), (metadata, error) -> failure.compareAndSet(null, error));
            }
        }
        if (failure.get() != null) {
            throw failure.get();
        }
    }

    static void read(Properties properties, String group) throws Exception {
        properties.put("auto.offset.reset", "earliest");
        if (group != null) {
            properties.put("group.id", group);
        }
        var consumer = new KafkaConsumer<>(properties, new ByteArrayDeserializer(), new ByteArrayDeserializer());
        var partitions = consumer.partitionsFor(TOPIC).stream().map(info -> new TopicPartition(TOPIC, info.partition())).toList();
        Map<TopicPartition, Long> ends = consumer.endOffsets(partitions);
        System.out.println("ready");
        System.in.read();
        Thread input = new Thread(CatchUp::exitAtEndOfInput);
        input.setDaemon(true);
        input.start();
        if (group == null) {
            consumer.assign(partitions);
        } else {
            consumer.subscribe(List.of(TOPIC));
        }
        while (true) {
            var records = consumer.poll(Duration.ofSeconds(1));
            count += records.count();
            for (TopicPartition partition : records.partitions()) {
                var ofPartition = records.records(partition);
                if (ofPartition.get(ofPartition.size() - 1).offset() + 1 >= ends.get(partition)) {
                    System.out.println("end " + partition.partition());
                }
            }
        }
    }

    static void exitAtEndOfInput() {
        try {
            System.in.readAllBytes();
            System.out.println("read " + count);
        } catch (java.io.IOException error) {
            error.printStackTrace();
        }
        Runtime.getRuntime().halt(0);
    }
}
