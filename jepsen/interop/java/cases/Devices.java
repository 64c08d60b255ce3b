package cases;

import static cases.Device.patchDesired;
import static cases.Device.text;
import static cases.Kit.WAIT_MS;
import static cases.Kit.bodies;
import static cases.Kit.check;
import static cases.Kit.equal;
import static cases.Kit.expect;
import static cases.Kit.fails;
import static cases.Kit.id;
import static cases.Kit.newDevice;
import static cases.Kit.records;
import static cases.Kit.until;

import cases.Device.Transport;
import cases.Kit.Inbox;
import com.azure.core.util.BinaryData;
import com.azure.storage.blob.BlobClient;
import com.azure.storage.blob.BlobClientBuilder;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import com.microsoft.azure.sdk.iot.device.ClientOptions;
import com.microsoft.azure.sdk.iot.device.DeviceClient;
import com.microsoft.azure.sdk.iot.device.FileUploadCompletionNotification;
import com.microsoft.azure.sdk.iot.device.FileUploadSasUriRequest;
import com.microsoft.azure.sdk.iot.device.FileUploadSasUriResponse;
import com.microsoft.azure.sdk.iot.device.IotHubMessageResult;
import com.microsoft.azure.sdk.iot.device.IotHubStatusCode;
import com.microsoft.azure.sdk.iot.device.Message;
import com.microsoft.azure.sdk.iot.device.MultiplexingClient;
import com.microsoft.azure.sdk.iot.device.exceptions.IotHubClientException;
import com.microsoft.azure.sdk.iot.device.twin.DirectMethodResponse;
import com.microsoft.azure.sdk.iot.device.twin.Twin;
import com.microsoft.azure.sdk.iot.device.twin.TwinCollection;
import java.io.InputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.KeyFactory;
import java.security.KeyStore;
import java.security.PrivateKey;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.ArrayList;
import java.util.Base64;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.stream.IntStream;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;

/** {@code iot-device-client} (Java): {@code java.TRANSPORT.…}, on each transport that it offers. */
final class Devices {
    private static final int MANY = 300;
    private static final int DEVICES = 20;

    private interface Body {
        void run(Transport transport) throws Exception;
    }

    private Devices() {}

    private static void test(String name, Body body, Transport... transports) {
        for (Transport transport : transports) {
            Runner.test("java." + transport.label + "." + name, "single", () -> body.run(transport));
        }
    }

    static void register() {
        Transport[] lasting = {Transport.MQTT, Transport.MQTT_WS, Transport.AMQPS, Transport.AMQPS_WS};
        test("telemetry", Devices::telemetry, Transport.values());
        test("commands", Devices::commands, Transport.values());
        test("token_renewal", Devices::tokenRenewal, Transport.values());
        test("x509", Devices::x509, Transport.values());
        test("refused", Devices::refused, Transport.values());
        test("methods", Devices::methods, lasting);
        test("twin", Devices::twin, lasting);
        test("many_devices", Devices::manyDevices, Transport.AMQPS, Transport.AMQPS_WS);
        test("batch", Devices::batch, Transport.HTTPS);
        test("blob_upload", _ -> upload("logs/today.txt", "x".repeat(100_000)), Transport.HTTPS);
    }

    /** A message that notes when the client writes it out, the last time if it does so more than once. */
    private static final class Noted extends Message {
        private final Set<String> written;
        private final String body;

        Noted(String body, Set<String> written) {
            super(body);
            this.body = body;
            this.written = written;
        }

        @Override
        public byte[] getBytes() {
            synchronized (written) {
                written.remove(body);
                written.add(body);
            }
            return super.getBytes();
        }
    }

    /**
     * A message with all that it may have, and many at once in the order in which the client sends them. That isn't always
     * the one in which it was given them: for each round it empties its queue to look for expired messages, and puts them back
     * behind what was added meanwhile.
     */
    private static void telemetry(Transport transport) throws Exception {
        JsonObject identity = newDevice("java-telemetry");
        DeviceClient client = Device.opened(identity, transport);
        Message first = new Message("{\"n\":0}");
        first.setMessageId("m-1");
        first.setCorrelationId("c-1");
        first.setContentType("application/json");
        first.setContentEncoding("utf-8");
        first.setProperty("colour", "blue & green/=");
        client.sendEvent(first, WAIT_MS);
        List<String> wanted = new ArrayList<>(List.of("{\"n\":0}"));
        // Over HTTPS each is a request, with a connection of its own.
        int many = transport.isLasting() ? MANY : MANY / 10;
        Set<String> written = new LinkedHashSet<>();
        CountDownLatch left = new CountDownLatch(many);
        Inbox<IotHubClientException> errors = new Inbox<>();
        for (int number = 0; number < many; number += 1) {
            wanted.add("n" + number);
            client.sendEventAsync(
                    new Noted("n" + number, written),
                    (message, error, _) -> {
                        if (error != null) {
                            errors.put(error);
                        }
                        left.countDown();
                    },
                    null);
        }
        check(left.await(WAIT_MS, TimeUnit.MILLISECONDS), left.getCount() + " messages have no end");
        equal(errors.count(), 0, "messages that were refused");
        List<String> sent = new ArrayList<>(List.of("{\"n\":0}"));
        synchronized (written) {
            sent.addAll(written);
        }
        equal(new HashSet<>(sent), new HashSet<>(wanted), "what was sent");
        equal(bodies(id(identity), wanted.size()), sent, "what is stored");
        JsonObject record = records(id(identity), wanted.size()).getFirst();
        equal(record.getAsJsonObject("properties").get("colour").getAsString(), "blue & green/=", "property");
        JsonObject system = record.getAsJsonObject("system");
        Map.of("message-id", "m-1", "correlation-id", "c-1", "content-type", "application/json")
                .forEach((name, value) -> equal(system.get(name).getAsString(), value, name));
        client.close();
    }

    /** In their order, with their properties; an abandoned one comes again, a rejected one doesn't. */
    private static void commands(Transport transport) throws Exception {
        JsonObject identity = newDevice("java-commands");
        String device = id(identity);
        ClientOptions options = Device.options(transport).build();
        DeviceClient client = new DeviceClient(Kit.connectionString(identity), transport.protocol, options);
        Inbox<Message> found = new Inbox<>();
        // MQTT knows no way to say so.
        boolean refuses = transport != Transport.MQTT && transport != Transport.MQTT_WS;
        IotHubMessageResult[] results = {IotHubMessageResult.ABANDON, IotHubMessageResult.REJECT};
        client.setMessageCallback(
                (message, _) -> {
                    int number = found.count();
                    found.put(message);
                    return refuses && number < results.length ? results[number] : IotHubMessageResult.COMPLETE;
                },
                null);
        Device.open(client);
        Map<String, String> headers =
                Map.of("iothub-messageid", "m-1", "iothub-correlationid", "c-1", "iothub-app-colour", "blue");
        String path = "/devices/" + device + "/messages/devicebound";
        Kit.runner("rest", "method", "POST", "path", path, "body", "first", "headers", headers);
        for (int again = 0; again < (refuses ? 2 : 1); again += 1) {
            Message first = found.next("the first command");
            equal(text(first), "first", "command");
            equal(
                    List.of(first.getMessageId(), first.getCorrelationId(), first.getProperty("colour")),
                    List.of("m-1", "c-1", "blue"),
                    "its properties");
        }
        List<String> wanted = IntStream.range(0, 20).mapToObj(number -> "n" + number).toList();
        wanted.forEach(body -> Device.command(device, body));
        for (String body : wanted) {
            equal(text(found.next(body)), body, "order");
        }
        until("each is settled", () -> queued(device) == 0);
        client.close();
    }

    private static int queued(String device) {
        JsonObject identity = expect("GET", "/devices/" + device, null).getAsJsonObject();
        return identity.get("cloudToDeviceMessageCount").getAsInt();
    }

    /** It outlives two of its tokens, and misses nothing. */
    private static void tokenRenewal(Transport transport) throws Exception {
        // A login that takes longer than its token lives is tried again with a longer life.
        for (int life = 8; ; life *= 4) {
            JsonObject identity = newDevice("java-renewal-" + transport.label);
            Tokens tokens = new Tokens(identity, transport, 2, life);
            ClientOptions options = Device.options(transport).build();
            DeviceClient client =
                    new DeviceClient(Kit.hostName(), id(identity), tokens, transport.protocol, options);
            try {
                Device device = Device.listening(identity, transport, client);
                for (String which : List.of("first", "second", "third")) {
                    tokens.made.next("the " + which + " token");
                    device.checkReachable("with the " + which + " token");
                }
                device.close();
                return;
            } catch (AssertionError | IotHubClientException error) {
                client.close();
                if (life > 100) {
                    throw error;
                }
                error.printStackTrace();
            }
        }
    }

    /** A device that is known by the thumbprint of its certificate. */
    private static void x509(Transport transport) throws Exception {
        JsonObject certificate =
                Kit.runner("certificate", "name", "java-x509-" + transport.label).getAsJsonObject();
        Object thumbprint = Map.of("primaryThumbprint", certificate.get("sha1").getAsString());
        Object authentication = Map.of("type", "selfSigned", "x509Thumbprint", thumbprint);
        JsonObject identity = newDevice("java-x509", "body", Map.of("authentication", authentication));
        ClientOptions options =
                Device.options(transport).sslContext(withCertificate(certificate)).build();
        DeviceClient client = new DeviceClient(Kit.connectionString(identity), transport.protocol, options);
        Device.open(client);
        client.sendEvent(new Message("by certificate"), WAIT_MS);
        equal(bodies(id(identity), 1), List.of("by certificate"), "telemetry");
        client.close();
    }

    private static SSLContext withCertificate(JsonObject files) throws Exception {
        Certificate certificate;
        try (InputStream file = Files.newInputStream(Path.of(files.get("cert").getAsString()))) {
            certificate = CertificateFactory.getInstance("X.509").generateCertificate(file);
        }
        String text = Files.readString(Path.of(files.get("key").getAsString()));
        byte[] bytes = Base64.getMimeDecoder().decode(text.replaceAll("-----[A-Z ]+-----", ""));
        PrivateKey key = KeyFactory.getInstance("RSA").generatePrivate(new PKCS8EncodedKeySpec(bytes));
        KeyStore store = KeyStore.getInstance("PKCS12");
        store.load(null, null);
        store.setKeyEntry("device", key, new char[0], new Certificate[] {certificate});
        KeyManagerFactory keys = KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
        keys.init(store, new char[0]);
        SSLContext context = SSLContext.getInstance("TLSv1.2");
        context.init(keys.getKeyManagers(), null, null);
        return context;
    }

    /** A wrong key is told as such, and isn't tried for ever. */
    private static void refused(Transport transport) throws Exception {
        String wrong = Kit.withWrongKey(Kit.connectionString(newDevice("java-refused")));
        DeviceClient client =
                new DeviceClient(wrong, transport.protocol, Device.options(transport).build());
        IotHubClientException error = fails("a wrong key", IotHubClientException.class, () -> {
            Device.open(client);
            // Over HTTPS nothing is asked before.
            client.sendEvent(new Message("x"), WAIT_MS);
        });
        equal(error.getStatusCode(), IotHubStatusCode.UNAUTHORIZED, "status");
        client.close();
    }

    /** Payloads of each kind there and back, and a command of a component (Plug and Play). */
    private static void methods(Transport transport) throws Exception {
        JsonObject identity = newDevice("java-methods");
        DeviceClient client = Device.opened(identity, transport);
        client.subscribeToMethods(
                (name, payload, _) ->
                        new DirectMethodResponse(201, List.of(name, payload.getPayloadAsJsonElement())),
                null);
        for (String payload : List.of("{\"a\":[1,\"ü\"]}", "[1,2]", "\"text\"", "7", "true")) {
            String name = "thermostat1*getReport";
            JsonElement sent = JsonParser.parseString(payload);
            JsonObject answer = Device.invoke(id(identity), name, sent);
            equal(answer.get("status").getAsInt(), 201, "status");
            equal(answer.get("payload"), JsonParser.parseString("[\"" + name + "\"," + payload + "]"), "answer");
        }
        client.close();
    }

    /** Reported properties go out, desired ones come in, at first and when they change. */
    private static void twin(Transport transport) throws Exception {
        JsonObject identity = newDevice("java-twin");
        String device = id(identity);
        patchDesired(device, Map.of("interval", 5, "nested", Map.of("a", 1)));
        DeviceClient client = Device.opened(identity, transport);
        Inbox<Twin> changes = new Inbox<>();
        client.subscribeToDesiredProperties((twin, _) -> changes.put(twin), null);
        TwinCollection desired = Device.twin(client).getDesiredProperties();
        equal(((Number) desired.get("interval")).intValue(), 5, "desired");
        TwinCollection reported = new TwinCollection();
        reported.put("firmware", "1.2");
        reported.put("level", 7);
        Device.report(client, reported);
        int version = patchDesired(device, Map.of("interval", 6));
        TwinCollection change = changes.next("desired change").getDesiredProperties();
        equal(List.of(((Number) change.get("interval")).intValue(), change.getVersion()), List.of(6, version), "change");
        JsonObject found = expect("GET", "/twins/" + device, null).getAsJsonObject();
        JsonObject stored = found.getAsJsonObject("properties").getAsJsonObject("reported");
        equal(stored.get("firmware").getAsString(), "1.2", "reported");
        equal(stored.get("level").getAsInt(), 7, "reported");
        client.close();
    }

    /** Many devices on one connection, as gateways have them. */
    private static void manyDevices(Transport transport) throws Exception {
        MultiplexingClient gateway = new MultiplexingClient(Kit.hostName(), transport.protocol);
        gateway.open(false);
        List<DeviceClient> clients = new ArrayList<>();
        List<String> names = new ArrayList<>();
        Inbox<String> commands = new Inbox<>();
        for (int number = 0; number < DEVICES; number += 1) {
            JsonObject identity = newDevice("java-many");
            String device = id(identity);
            DeviceClient client = new DeviceClient(Kit.connectionString(identity), transport.protocol);
            client.setMessageCallback(
                    (message, _) -> {
                        commands.put(device + text(message));
                        return IotHubMessageResult.COMPLETE;
                    },
                    null);
            clients.add(client);
            names.add(device);
        }
        gateway.registerDeviceClients(clients, WAIT_MS);
        for (int number = 0; number < DEVICES; number += 1) {
            String device = names.get(number);
            DeviceClient client = clients.get(number);
            client.sendEvent(new Message(device), WAIT_MS);
            equal(bodies(device, 1), List.of(device), "telemetry");
            Device.command(device, " hears");
            equal(commands.next(device), device + " hears", "command");
        }
        gateway.unregisterDeviceClients(clients, WAIT_MS);
        gateway.close();
    }

    /** Several messages in one request. */
    private static void batch(Transport transport) throws Exception {
        JsonObject identity = newDevice("java-batch");
        DeviceClient client = Device.opened(identity, transport);
        client.sendEvents(List.of(new Message("one"), new Message("two")), WAIT_MS);
        equal(bodies(id(identity), 2), List.of("one", "two"), "telemetry");
        client.close();
    }

    /** A new device uploads a file as the sample of its package does. Gives its name. */
    static String upload(String file, String content) throws Exception {
        JsonObject identity = newDevice("java-upload");
        DeviceClient client = new DeviceClient(Kit.connectionString(identity), Transport.MQTT.protocol);
        FileUploadSasUriResponse place = client.getFileUploadSasUri(new FileUploadSasUriRequest(file));
        BlobClient blob = new BlobClientBuilder()
                .endpoint(place.getBlobUri().toString())
                .buildClient();
        blob.upload(BinaryData.fromString(content));
        client.completeFileUpload(new FileUploadCompletionNotification(place.getCorrelationId(), true));
        client.close();
        return id(identity);
    }
}
