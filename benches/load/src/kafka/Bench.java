// Apache Kafka's Java producer and consumer as the load of `fleetline-bench kafka`.
//
// Arguments: a file with client properties, `produce` or `consume`, the seconds of warm-up, and the seconds to measure.
// Standard output gets `start` when the measured phase begins, and `done RECORDS` when it ends. Any failure ends the process.

import java.io.FileReader;
import java.io.Reader;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.Properties;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.AtomicReference;
import java.util.stream.IntStream;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.Callback;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

public class Bench {
    static final String TOPIC = "java";
    static final int PARTITIONS = 6;
    static final int KEYS = 1000;
    static final int VALUE_BYTES = 100;
    static final Duration READ_TIMEOUT = Duration.ofSeconds(60);

    public static void main(String[] arguments) throws Exception {
        Properties properties = new Properties();
        try (Reader file = new FileReader(arguments[0])) {
            properties.load(file);
        }
        Duration warmUp = Duration.ofSeconds(Long.parseLong(arguments[2]));
        Duration measured = Duration.ofSeconds(Long.parseLong(arguments[3]));
        try (Admin admin = Admin.create(properties)) {
            admin.createTopics(List.of(new NewTopic(TOPIC, Optional.of(PARTITIONS), Optional.empty()))).all().get();
        }
        try (var producer = new KafkaProducer<>(properties, new ByteArraySerializer(), new ByteArraySerializer())) {
            if (arguments[1].equals("produce")) {
                produce(producer, warmUp);
                System.out.println("start");
                System.out.println("done " + produce(producer, measured));
            } else {
                measureConsumer(properties, produce(producer, measured), warmUp);
            }
        }
    }

    /** Sends records for this long, and returns their number once all are acknowledged. */
    static long produce(KafkaProducer<byte[], byte[]> producer, Duration duration) throws Exception {
        byte[][] keys = IntStream.range(0, KEYS).mapToObj(number -> ("dev" + number).getBytes()).toArray(byte[][]::new);
        byte[] value = "x".repeat(VALUE_BYTES).getBytes();
        AtomicLong acknowledged = new AtomicLong();
        AtomicReference<Exception> failure = new AtomicReference<>();
        Callback count = (metadata, error) -> {
            if (error == null) {
                acknowledged.incrementAndGet();
            } else {
                failure.set(error);
            }
        };
        long end = System.nanoTime() + duration.toNanos();
        while (System.nanoTime() < end && failure.get() == null) {
            for (byte[] key : keys) {
                producer.send(new ProducerRecord<>(TOPIC, key, value), count);
            }
        }
        producer.flush();
        if (failure.get() != null) {
            throw failure.get();
        }
        return acknowledged.get();
    }

    static void measureConsumer(Properties properties, long stored, Duration warmUp) {
        try (var consumer = new KafkaConsumer<>(properties, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            consumer.assign(IntStream.range(0, PARTITIONS).mapToObj(index -> new TopicPartition(TOPIC, index)).toList());
            long end = System.nanoTime() + warmUp.toNanos();
            do {
                readAll(consumer, stored);
            } while (System.nanoTime() < end);
            System.out.println("start");
            readAll(consumer, stored);
            System.out.println("done " + stored);
        }
    }

    /** Reads the topic from its beginning, and fails unless it has exactly the acknowledged records. */
    static void readAll(KafkaConsumer<byte[], byte[]> consumer, long stored) {
        consumer.seekToBeginning(consumer.assignment());
        long read = 0;
        while (read < stored) {
            int count = consumer.poll(READ_TIMEOUT).count();
            if (count == 0) {
                break;
            }
            read += count;
        }
        if (read != stored) {
            throw new IllegalStateException(stored + " records were acknowledged, and " + read + " were read");
        }
    }
}
