package cases;

import static cases.Kit.SOON_S;
import static cases.Kit.WAIT_MS;
import static cases.Kit.WAIT_S;
import static cases.Kit.check;
import static cases.Kit.equal;
import static cases.Kit.expect;
import static cases.Kit.runner;
import static cases.Kit.until;

import cases.Kit.Inbox;
import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonPrimitive;
import com.microsoft.azure.sdk.iot.device.ClientOptions;
import com.microsoft.azure.sdk.iot.device.DeviceClient;
import com.microsoft.azure.sdk.iot.device.InternalClient;
import com.microsoft.azure.sdk.iot.device.IotHubClientProtocol;
import com.microsoft.azure.sdk.iot.device.IotHubMessageResult;
import com.microsoft.azure.sdk.iot.device.IotHubStatusCode;
import com.microsoft.azure.sdk.iot.device.Message;
import com.microsoft.azure.sdk.iot.device.exceptions.IotHubClientException;
import com.microsoft.azure.sdk.iot.device.twin.DirectMethodResponse;
import com.microsoft.azure.sdk.iot.device.twin.Twin;
import com.microsoft.azure.sdk.iot.device.twin.TwinCollection;
import java.net.SocketTimeoutException;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;

/**
 * A device of {@code iot-device-client} with all that its transport offers: commands, the method {@code echo}, desired
 * properties. Used by the cases that want it to be reachable.
 */
final class Device {
    /** What the client is told to speak. Names of cases have {@link #label}. */
    enum Transport {
        MQTT(IotHubClientProtocol.MQTT, "mqtt"),
        MQTT_WS(IotHubClientProtocol.MQTT_WS, "ws"),
        AMQPS(IotHubClientProtocol.AMQPS, "amqp"),
        AMQPS_WS(IotHubClientProtocol.AMQPS_WS, "amqpws"),
        HTTPS(IotHubClientProtocol.HTTPS, "http");

        final IotHubClientProtocol protocol;
        final String label;

        Transport(IotHubClientProtocol protocol, String label) {
            this.protocol = protocol;
            this.label = label;
        }

        /** Whether it brings methods and twins. */
        boolean isLasting() {
            return this != HTTPS;
        }
    }

    /** An answer of a twin that the client loses comes no more: it is asked for again. */
    private static final int TWIN_MS = 15_000;

    final Transport transport;
    final String id;
    final DeviceClient client;
    final Inbox<Twin> desired = new Inbox<>();
    private final Inbox<String> commands = new Inbox<>();
    private final Set<String> seen = new LinkedHashSet<>();
    private final List<String> sent = new ArrayList<>();

    private Device(JsonObject identity, Transport transport, DeviceClient client) {
        this.transport = transport;
        id = Kit.id(identity);
        this.client = client;
    }

    /** The options that all devices here have. */
    static ClientOptions.ClientOptionsBuilder options(Transport transport) {
        // Over HTTPS it asks for commands that often.
        return ClientOptions.builder().receiveInterval(transport.isLasting() ? 10 : 300);
    }

    /**
     * Connects without the SDK's retries, so that a refusal fails the case. Paho has a fixed limit of one second for the
     * WebSocket handshake, which a busy machine can miss. Only that timeout leads to another attempt.
     */
    static void open(InternalClient client) throws IotHubClientException {
        long deadline = System.currentTimeMillis() + WAIT_MS;
        while (true) {
            try {
                client.open(false);
                return;
            } catch (IotHubClientException error) {
                if (!isHandshakeTimeout(error) || System.currentTimeMillis() > deadline) {
                    throw error;
                }
            }
        }
    }

    private static boolean isHandshakeTimeout(Throwable error) {
        if (error.getCause() != null) {
            return isHandshakeTimeout(error.getCause());
        }
        return error instanceof SocketTimeoutException
                && Arrays.stream(error.getStackTrace()).anyMatch(frame -> frame.getClassName().endsWith(".WebSocketHandshake"));
    }

    /** A client that is connected and has no subscriptions. */
    static DeviceClient opened(JsonObject identity, Transport transport) throws Exception {
        ClientOptions options = options(transport).build();
        DeviceClient client = new DeviceClient(Kit.connectionString(identity), transport.protocol, options);
        open(client);
        return client;
    }

    /** A new device that listens. */
    static Device listening(String prefix, Transport transport) throws Exception {
        JsonObject identity = Kit.newDevice(prefix + "-" + transport.label);
        ClientOptions options = options(transport).build();
        return listening(
                identity, transport, new DeviceClient(Kit.connectionString(identity), transport.protocol, options));
    }

    /** The same with a client that isn't open yet. */
    static Device listening(JsonObject identity, Transport transport, DeviceClient client) throws Exception {
        return listening(identity, transport, client, () -> open(client));
    }

    /** The same with another way to connect the client. */
    static Device listening(JsonObject identity, Transport transport, DeviceClient client, Kit.Attempt connect)
            throws Exception {
        Device device = new Device(identity, transport, client);
        device.client.setMessageCallback(
                (message, _) -> {
                    device.commands.put(text(message));
                    return IotHubMessageResult.COMPLETE;
                },
                null);
        connect.run();
        if (transport.isLasting()) {
            device.client.subscribeToMethods(
                    (_, payload, _) -> new DirectMethodResponse(200, payload.getPayloadAsJsonElement()), null);
            device.client.subscribeToDesiredProperties((twin, _) -> device.desired.put(twin), null);
        }
        return device;
    }

    static String text(Message message) {
        return new String(message.getBytes(), StandardCharsets.UTF_8);
    }

    /** What the client is asked of a twin. */
    interface Asked<T> {
        /** Waits so long for the answer. */
        T within(int milliseconds) throws IotHubClientException, InterruptedException;
    }

    /** Its twin. */
    static Twin twin(DeviceClient client) throws Exception {
        return answered(client::getTwin);
    }

    /** Reports properties; the same ones again change nothing. */
    static void report(DeviceClient client, TwinCollection reported) throws Exception {
        answered(milliseconds -> client.updateReportedProperties(reported, milliseconds));
    }

    private static <T> T answered(Asked<T> asked) throws Exception {
        for (int left = WAIT_MS / TWIN_MS; ; left -= 1) {
            try {
                return asked.within(TWIN_MS);
            } catch (IotHubClientException error) {
                if (left == 0 || error.getStatusCode() != IotHubStatusCode.DEVICE_OPERATION_TIMED_OUT) {
                    throw error;
                }
            }
        }
    }

    /** Puts a command into its queue, as a service does. */
    static void command(String device, String body) {
        expect("POST", "/devices/" + device + "/messages/devicebound", body);
    }

    /** Changes desired properties, as a service does. Gives their new version. */
    static int patchDesired(String place, Map<String, Object> desired) {
        Object body = Map.of("properties", Map.of("desired", desired));
        JsonObject twin = expect("PATCH", "/twins/" + place, body).getAsJsonObject();
        return twin.getAsJsonObject("properties")
                .getAsJsonObject("desired")
                .get("$version")
                .getAsInt();
    }

    /** Calls a method, as a service does: {@code place} is a device or {@code device/modules/module}. */
    static JsonObject invoke(String place, String method, JsonElement payload) {
        return expect("POST", "/twins/" + place + "/methods", call(method, payload, WAIT_S)).getAsJsonObject();
    }

    private static JsonObject call(String method, JsonElement payload, int seconds) {
        JsonObject body = new JsonObject();
        body.addProperty("methodName", method);
        body.add("payload", payload);
        body.addProperty("responseTimeoutInSeconds", seconds);
        body.addProperty("connectTimeoutInSeconds", seconds);
        return body;
    }

    /** Whether a method is answered soon. */
    private boolean answers(String mark) {
        JsonObject body = call("echo", new JsonPrimitive(mark), SOON_S);
        String path = "/twins/" + id + "/methods";
        JsonObject answer = runner("rest", "method", "POST", "path", path, "body", body).getAsJsonObject();
        System.out.println(id + " answers " + answer);
        return answer.get("status").getAsInt() == 200
                && answer.get("body").getAsString().contains("\"payload\":\"" + mark + "\"");
    }

    /** Whether it soon hears of a desired change, or of a later one. */
    private boolean hearsChange(String mark) throws InterruptedException {
        int version = patchDesired(id, Map.of("mark", mark));
        for (var change = desired.soon(); change.isPresent(); change = desired.soon()) {
            if (change.get().getDesiredProperties().getVersion() >= version) {
                return true;
            }
        }
        return false;
    }

    /**
     * Commands reach it in their order, a method, a desired change; and what it says is stored. A call or a change that
     * meets a new connection may be lost, as with the public hub, but not all that follow.
     */
    void checkReachable(String mark) throws Exception {
        System.out.println(id + " " + mark);
        for (int number = 0; number < 5; number += 1) {
            command(id, mark + " " + number);
        }
        for (int number = 0; number < 5; ) {
            String found = commands.next(id + ", " + mark + ": command " + number);
            // One that it has had may come again: its acknowledgement went with a connection.
            if (seen.add(found)) {
                equal(found, mark + " " + number, id + ": order of commands");
                number += 1;
            }
        }
        if (transport.isLasting()) {
            until(id + ", " + mark + ": a method is answered", () -> answers(mark));
            until(id + ", " + mark + ": a desired change is heard of", () -> hearsChange(mark));
        }
        client.sendEvent(new Message(mark), WAIT_MS);
        sent.add(mark);
    }

    /** All that it has sent is stored, in this order. What had no acknowledgement may be there twice. */
    void close() throws Exception {
        until(id + ": " + sent + " are stored", () -> {
            Set<String> found = new LinkedHashSet<>();
            JsonArray records =
                    runner("records", "device", id, "count", sent.size()).getAsJsonArray();
            records.forEach(
                    record -> found.add(record.getAsJsonObject().get("body").getAsString()));
            return List.copyOf(found).equals(sent);
        });
        client.close();
        check(seen.size() % 5 == 0, id + ": commands " + seen);
    }
}
