package cases;

import static cases.Kit.WAIT_MS;
import static cases.Kit.WAIT_S;
import static cases.Kit.check;
import static cases.Kit.equal;
import static cases.Kit.expect;
import static cases.Kit.runner;
import static cases.Kit.until;

import cases.Kit.Inbox;
import com.google.gson.JsonArray;
import com.google.gson.JsonObject;
import com.hivemq.client.mqtt.MqttClient;
import com.hivemq.client.mqtt.MqttClientBuilder;
import com.hivemq.client.mqtt.datatypes.MqttQos;
import com.hivemq.client.mqtt.mqtt3.Mqtt3AsyncClient;
import com.hivemq.client.mqtt.mqtt3.message.publish.Mqtt3Publish;
import com.hivemq.client.mqtt.mqtt5.Mqtt5AsyncClient;
import com.hivemq.client.mqtt.mqtt5.message.publish.Mqtt5Publish;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.stream.IntStream;
import org.eclipse.paho.client.mqttv3.DisconnectedBufferOptions;
import org.eclipse.paho.client.mqttv3.MqttAsyncClient;
import org.eclipse.paho.client.mqttv3.MqttConnectOptions;
import org.eclipse.paho.client.mqttv3.MqttException;
import org.eclipse.paho.client.mqttv3.MqttMessage;
import org.eclipse.paho.client.mqttv3.persist.MemoryPersistence;

/** Free topics with the clients that Java programs have: Eclipse Paho's, and HiveMQ's for both versions of MQTT. */
final class Topics {
    private static final String PASSWORD = "a secret";
    private static final int KEPT_S = 600;

    private Topics() {}

    /** A client whose session is kept, as programs use it: the package sees to its connections. */
    private interface Client {
        void subscribe(String filter, int qos) throws Exception;

        /** Ends when the message is acknowledged; with QoS 0 when it is sent. */
        Future<?> publish(String topic, String text, int qos, boolean retain) throws Exception;

        Inbox<String> inbox();

        void end() throws Exception;
    }

    private interface Opening {
        Client open(String name) throws Exception;
    }

    static void register() {
        register("paho_java", PahoClient::new);
        register("hivemq.v311", HiveMq3::new);
        register("hivemq.v5", HiveMq5::new);
    }

    private static void register(String name, Opening opening) {
        Runner.test("topics." + name, "single", () -> everyQos(opening));
        Runner.test("cluster.topics." + name, "cluster", () -> failover(opening));
    }

    /** A client of the hub with all rights. */
    private static Client connect(Opening opening, String name) throws Exception {
        JsonObject body = new JsonObject();
        body.addProperty("password", PASSWORD);
        for (String right : List.of("publish", "subscribe")) {
            JsonArray all = new JsonArray();
            all.add("#");
            body.add(right, all);
        }
        expect("PUT", "/hub/mqtt/clients/" + name, body);
        return opening.open(name);
    }

    private static void everyQos(Opening opening) throws Exception {
        String root = "java-" + UUID.randomUUID();
        Client reader = connect(opening, root + "-a");
        Client writer = connect(opening, root + "-b");
        writer.publish(root + "/state", "kept", 1, true).get(WAIT_S, TimeUnit.SECONDS);
        reader.subscribe(root + "/#", 2);
        equal(reader.inbox().next("retained"), "kept", "what the topic retains");
        for (int qos = 0; qos <= 2; qos += 1) {
            List<String> texts = IntStream.range(0, 50).mapToObj(String::valueOf).toList();
            for (String text : texts) {
                writer.publish(root + "/" + qos, text, qos, false);
            }
            for (String text : texts) {
                equal(reader.inbox().next("message"), text, "messages of QoS " + qos);
            }
        }
        reader.end();
        writer.end();
    }

    /** Each node dies once under both clients: everything comes, and QoS 2 once. */
    private static void failover(Opening opening) throws Exception {
        String root = "java-" + UUID.randomUUID();
        int nodes = runner("info").getAsJsonObject().get("nodes").getAsInt();
        runner("target", "node", 0);
        Client reader = connect(opening, root + "-a");
        runner("target", "node", 1);
        Client writer = connect(opening, root + "-b");
        reader.subscribe(root + "/#", 2);
        List<String> sent = new ArrayList<>();
        List<Future<?>> open = new ArrayList<>();
        for (int node = 0; node < nodes; node += 1) {
            for (int number = 0; number < 200; number += 1) {
                if (number == 100) {
                    runner("target", "node", (node + 1) % nodes);
                    runner("kill", "node", node);
                }
                int qos = 1 + number % 2;
                sent.add(qos + ":" + sent.size());
                open.add(writer.publish(root + "/" + qos, sent.getLast(), qos, false));
            }
            runner("start", "node", node);
        }
        // Each change of QoS waits for a replicated write, so a busy machine takes minutes for all messages.
        // The case fails when the acknowledgements stop, not when they are slow.
        for (int at = 0; at < open.size(); at += 1) {
            Future<?> message = open.get(at);
            while (!message.isDone()) {
                long done = open.stream().filter(Future::isDone).count();
                until(
                        "any further acknowledgement, with " + sent.get(at) + " waiting",
                        () -> message.isDone() || open.stream().filter(Future::isDone).count() > done);
            }
        }
        List<String> come = new ArrayList<>();
        until("everything has come", () -> {
            while (come.size() < reader.inbox().count()) {
                come.add(reader.inbox().next("message"));
            }
            return new HashSet<>(come).containsAll(sent);
        });
        List<String> once = come.stream().filter(text -> text.startsWith("2:")).toList();
        equal(once, sent.stream().filter(text -> text.startsWith("2:")).toList(), "messages of QoS 2");
        reader.end();
        writer.end();
    }

    /** {@code org.eclipse.paho.client.mqttv3}. */
    private static final class PahoClient implements Client {
        private final MqttAsyncClient client;
        private final Inbox<String> inbox = new Inbox<>();

        PahoClient(String name) throws MqttException {
            client = new MqttAsyncClient("ssl://localhost:8883", name, new MemoryPersistence());
            DisconnectedBufferOptions buffer = new DisconnectedBufferOptions();
            buffer.setBufferEnabled(true);
            client.setBufferOpts(buffer);
            MqttConnectOptions options = new MqttConnectOptions();
            options.setUserName(name);
            options.setPassword(PASSWORD.toCharArray());
            options.setCleanSession(false);
            options.setAutomaticReconnect(true);
            options.setMaxReconnectDelay(1000);
            options.setMaxInflight(1000);
            client.connect(options).waitForCompletion(WAIT_MS);
        }

        @Override
        public void subscribe(String filter, int qos) throws MqttException {
            client.subscribe(filter, qos, (_, message) -> inbox.put(text(message.getPayload())))
                    .waitForCompletion(WAIT_MS);
        }

        @Override
        public Future<?> publish(String topic, String text, int qos, boolean retain) throws MqttException {
            MqttMessage message = new MqttMessage(bytes(text));
            message.setQos(qos);
            message.setRetained(retain);
            var token = client.publish(topic, message);
            return java.util.concurrent.CompletableFuture.runAsync(() -> {
                try {
                    token.waitForCompletion(WAIT_MS);
                } catch (MqttException error) {
                    throw new IllegalStateException(error);
                }
            }, Runnable::run);
        }

        @Override
        public Inbox<String> inbox() {
            return inbox;
        }

        @Override
        public void end() throws MqttException {
            client.disconnect().waitForCompletion(WAIT_MS);
            client.close();
        }
    }

    private static MqttClientBuilder hiveMq(String name) {
        return MqttClient.builder()
                .identifier(name)
                .serverHost("localhost")
                .serverPort(8883)
                .sslWithDefaultConfig()
                .addDisconnectedListener(context -> System.out.println(name + " is cut: " + context.getCause()))
                .automaticReconnect()
                .initialDelay(100, TimeUnit.MILLISECONDS)
                .maxDelay(1, TimeUnit.SECONDS)
                .applyAutomaticReconnect();
    }

    /** {@code hivemq-mqtt-client} with MQTT 3.1.1. */
    private static final class HiveMq3 implements Client {
        private final Mqtt3AsyncClient client;
        private final Inbox<String> inbox = new Inbox<>();

        HiveMq3(String name) throws Exception {
            // Here, not with the first connection, which alone would have it.
            client = hiveMq(name)
                    .useMqttVersion3()
                    .simpleAuth()
                    .username(name)
                    .password(bytes(PASSWORD))
                    .applySimpleAuth()
                    .buildAsync();
            client.connectWith().cleanSession(false).send().get(WAIT_S, TimeUnit.SECONDS);
        }

        @Override
        public void subscribe(String filter, int qos) throws Exception {
            client.subscribeWith()
                    .topicFilter(filter)
                    .qos(MqttQos.fromCode(qos))
                    .callback(publish -> inbox.put(text(publish.getPayloadAsBytes())))
                    .send()
                    .get(WAIT_S, TimeUnit.SECONDS);
        }

        @Override
        public Future<?> publish(String topic, String text, int qos, boolean retain) {
            return client.publish(Mqtt3Publish.builder()
                    .topic(topic)
                    .payload(bytes(text))
                    .qos(MqttQos.fromCode(qos))
                    .retain(retain)
                    .build());
        }

        @Override
        public Inbox<String> inbox() {
            return inbox;
        }

        @Override
        public void end() throws Exception {
            client.disconnect().get(WAIT_S, TimeUnit.SECONDS);
        }
    }

    /** {@code hivemq-mqtt-client} with MQTT 5. */
    private static final class HiveMq5 implements Client {
        private final Mqtt5AsyncClient client;
        private final Inbox<String> inbox = new Inbox<>();

        HiveMq5(String name) throws Exception {
            client = hiveMq(name)
                    .useMqttVersion5()
                    .simpleAuth()
                    .username(name)
                    .password(bytes(PASSWORD))
                    .applySimpleAuth()
                    .buildAsync();
            client.connectWith()
                    .cleanStart(false)
                    .sessionExpiryInterval(KEPT_S)
                    .send()
                    .get(WAIT_S, TimeUnit.SECONDS);
        }

        @Override
        public void subscribe(String filter, int qos) throws Exception {
            client.subscribeWith()
                    .topicFilter(filter)
                    .qos(MqttQos.fromCode(qos))
                    .callback(publish -> inbox.put(text(publish.getPayloadAsBytes())))
                    .send()
                    .get(WAIT_S, TimeUnit.SECONDS);
        }

        @Override
        public Future<?> publish(String topic, String text, int qos, boolean retain) {
            return client.publish(Mqtt5Publish.builder()
                            .topic(topic)
                            .payload(bytes(text))
                            .qos(MqttQos.fromCode(qos))
                            .retain(retain)
                            .build())
                    .thenAccept(result -> check(result.getError().isEmpty(), "published: " + result));
        }

        @Override
        public Inbox<String> inbox() {
            return inbox;
        }

        @Override
        public void end() throws Exception {
            client.disconnect().get(WAIT_S, TimeUnit.SECONDS);
        }
    }

    private static byte[] bytes(String text) {
        return text.getBytes(StandardCharsets.UTF_8);
    }

    private static String text(byte[] bytes) {
        return new String(bytes, StandardCharsets.UTF_8);
    }
}
