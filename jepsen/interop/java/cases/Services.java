package cases;

import static cases.Kit.WAIT_MS;
import static cases.Kit.WAIT_S;
import static cases.Kit.check;
import static cases.Kit.equal;
import static cases.Kit.expect;
import static cases.Kit.fails;
import static cases.Kit.id;
import static cases.Kit.newDevice;
import static cases.Kit.policy;
import static cases.Kit.until;

import cases.Device.Transport;
import cases.Kit.Inbox;
import com.google.gson.JsonObject;
import com.microsoft.azure.sdk.iot.device.DeviceClient;
import com.microsoft.azure.sdk.iot.device.IotHubMessageResult;
import com.microsoft.azure.sdk.iot.device.twin.DirectMethodResponse;
import com.microsoft.azure.sdk.iot.service.auth.AuthenticationType;
import com.microsoft.azure.sdk.iot.service.exceptions.ErrorCodeDescription;
import com.microsoft.azure.sdk.iot.service.exceptions.IotHubConflictException;
import com.microsoft.azure.sdk.iot.service.exceptions.IotHubException;
import com.microsoft.azure.sdk.iot.service.exceptions.IotHubNotFoundException;
import com.microsoft.azure.sdk.iot.service.exceptions.IotHubPreconditionFailedException;
import com.microsoft.azure.sdk.iot.service.exceptions.IotHubUnauthorizedException;
import com.microsoft.azure.sdk.iot.service.messaging.AcknowledgementType;
import com.microsoft.azure.sdk.iot.service.messaging.DeliveryAcknowledgement;
import com.microsoft.azure.sdk.iot.service.messaging.FeedbackRecord;
import com.microsoft.azure.sdk.iot.service.messaging.FeedbackStatusCode;
import com.microsoft.azure.sdk.iot.service.messaging.FileUploadNotification;
import com.microsoft.azure.sdk.iot.service.messaging.FileUploadNotificationProcessorClient;
import com.microsoft.azure.sdk.iot.service.messaging.IotHubServiceClientProtocol;
import com.microsoft.azure.sdk.iot.service.messaging.Message;
import com.microsoft.azure.sdk.iot.service.messaging.MessageFeedbackProcessorClient;
import com.microsoft.azure.sdk.iot.service.messaging.MessagingClient;
import com.microsoft.azure.sdk.iot.service.methods.DirectMethodRequestOptions;
import com.microsoft.azure.sdk.iot.service.methods.DirectMethodsClient;
import com.microsoft.azure.sdk.iot.service.query.QueryClient;
import com.microsoft.azure.sdk.iot.service.query.QueryPageOptions;
import com.microsoft.azure.sdk.iot.service.query.TwinQueryResponse;
import com.microsoft.azure.sdk.iot.service.registry.Device;
import com.microsoft.azure.sdk.iot.service.registry.DeviceStatus;
import com.microsoft.azure.sdk.iot.service.registry.Module;
import com.microsoft.azure.sdk.iot.service.registry.RegistryClient;
import com.microsoft.azure.sdk.iot.service.twin.Twin;
import com.microsoft.azure.sdk.iot.service.twin.TwinClient;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.TreeSet;
import java.util.stream.IntStream;

/** {@code iot-service-client} (Java): {@code service.java.…}; what it does over AMQP: {@code service.java.amqp.…}. */
final class Services {
    private static final String OWNER = "iothubowner";

    private interface Body {
        void run(IotHubServiceClientProtocol protocol) throws Exception;
    }

    private Services() {}

    static void register() {
        Runner.test("service.java.devices", "single", Services::devices);
        Runner.test("service.java.modules", "single", Services::modules);
        Runner.test("service.java.twins", "single", Services::twins);
        Runner.test("service.java.methods", "single", Services::methods);
        Runner.test("service.java.query_pages", "single", Services::queryPages);
        Runner.test("service.java.query_aggregates", "single", Queries::projectionsAndAggregates);
        Runner.test("service.java.exceptions", "single", Services::exceptions);
        both("commands", "single", Services::commands);
        both("refused", "single", Services::refused);
        // Readers of these two share what there is with those of other cases: they have a hub for themselves.
        both("feedback", "lone", Services::feedback);
        both("file_notifications", "lone", Services::fileNotifications);
    }

    private static void both(String name, String kind, Body body) {
        Runner.test("service.java.amqp." + name, kind, () -> body.run(IotHubServiceClientProtocol.AMQPS));
        Runner.test("service.java.amqpws." + name, kind, () -> body.run(IotHubServiceClientProtocol.AMQPS_WS));
    }

    private static void devices() throws Exception {
        RegistryClient registry = new RegistryClient(policy(OWNER));
        String name = id(newDevice("java-registry")) + "-made";
        Device made = registry.addDevice(new Device(name, AuthenticationType.SAS));
        check(made.getPrimaryKey() != null && made.getGenerationId() != null, "no key or no generation");
        equal(registry.getDevice(name).getETag(), made.getETag(), "ETag");
        made.setStatus(DeviceStatus.Disabled);
        Device changed = registry.updateDevice(made);
        equal(changed.getStatus(), DeviceStatus.Disabled, "status");
        equal(changed.getPrimaryKey(), made.getPrimaryKey(), "key");
        check(registry.getStatistics().getTotalDeviceCount() > 0, "no devices are counted");
        registry.removeDevice(name);
        fails("a removed device", IotHubNotFoundException.class, () -> registry.getDevice(name));
    }

    private static void modules() throws Exception {
        RegistryClient registry = new RegistryClient(policy(OWNER));
        String device = id(newDevice("java-modules"));
        registry.addModule(new Module(device, "one", AuthenticationType.SAS));
        registry.addModule(new Module(device, "two", AuthenticationType.SAS));
        List<String> names = registry.getModulesOnDevice(device).stream()
                .map(Module::getId)
                .sorted()
                .toList();
        equal(names, List.of("one", "two"), "modules");
        registry.removeModule(device, "one");
        equal(registry.getModulesOnDevice(device).size(), 1, "modules that are left");
    }

    /** Read, patched, replaced; who has seen an older one is told. */
    private static void twins() throws Exception {
        TwinClient twins = new TwinClient(policy(OWNER));
        String device = id(newDevice("java-twins"));
        Twin twin = new Twin(device);
        twin.getTags().put("site", "north");
        twin.getDesiredProperties().put("interval", 5);
        twins.patch(twin);
        Twin found = twins.get(device);
        equal(found.getTags().get("site"), "north", "tag");
        equal(((Number) found.getDesiredProperties().get("interval")).intValue(), 5, "desired");
        Twin other = new Twin(device);
        other.getDesiredProperties().put("speed", 1);
        Twin replaced = twins.replace(other);
        check(!replaced.getDesiredProperties().containsKey("interval"), "a replaced property is there");
        String old = found.getETag();
        fails("an old ETag", IotHubPreconditionFailedException.class, () -> twins.replace(other, old));
        equal(twins.patch(twin, replaced.getETag()).getTags().get("site"), "north", "tag, with an ETag");
    }

    private static void methods() throws Exception {
        JsonObject identity = newDevice("java-invoked");
        DeviceClient device = cases.Device.opened(identity, Transport.AMQPS);
        device.subscribeToMethods(
                (name, payload, _) -> new DirectMethodResponse(202, name + payload.getPayloadAsJsonString()), null);
        DirectMethodsClient methods = new DirectMethodsClient(policy("service"));
        DirectMethodRequestOptions options = DirectMethodRequestOptions.builder()
                .payload(Map.of("a", 1))
                .methodConnectTimeoutSeconds(WAIT_S)
                .methodResponseTimeoutSeconds(WAIT_S)
                .build();
        var answer = methods.invoke(id(identity), "do-it", options);
        equal(answer.getStatus(), 202, "status");
        equal(answer.getPayload(String.class), "do-it{\"a\":1}", "answer");
        device.close();
    }

    /** As everybody writes it, with a last page that is full. */
    private static void queryPages() throws Exception {
        String prefix = id(newDevice("java-query")) + "-";
        List<Object> devices = new ArrayList<>();
        // The size of a page, if nobody asks for another.
        IntStream.range(0, 50).forEach(number -> devices.add(Map.of("id", prefix + number, "importMode", "create")));
        expect("POST", "/devices", devices);
        QueryClient queries = new QueryClient(policy(OWNER));
        String query = "SELECT * FROM devices WHERE STARTS_WITH(deviceId, '" + prefix + "')";
        until("all are found", () -> names(queries.queryTwins(query)).size() == devices.size());
        QueryPageOptions tens = QueryPageOptions.builder().pageSize(10).build();
        equal(names(queries.queryTwins(query, tens)).size(), devices.size(), "devices on five pages");
        String nobody = "SELECT * FROM devices WHERE deviceId = '" + prefix + "nobody'";
        equal(names(queries.queryTwins(nobody)).size(), 0, "devices that aren't there");
    }

    private static TreeSet<String> names(TwinQueryResponse found) throws Exception {
        TreeSet<String> names = new TreeSet<>();
        while (found.hasNext()) {
            names.add(found.next().getDeviceId());
        }
        return names;
    }

    /** What programs look at to tell one mistake from another. */
    private static void exceptions() throws Exception {
        RegistryClient registry = new RegistryClient(policy(OWNER));
        DirectMethodsClient methods = new DirectMethodsClient(policy("service"));
        // By itself the package has the hub wait for the device, for longer than it waits for the hub.
        DirectMethodRequestOptions atOnce = DirectMethodRequestOptions.builder()
                .methodConnectTimeoutSeconds(1)
                .build();
        String device = id(newDevice("java-mistakes"));
        code(
                fails("an unknown device", IotHubNotFoundException.class, () -> registry.getDevice("nobody-here")),
                ErrorCodeDescription.DeviceNotFound);
        code(
                fails("the same device again", IotHubConflictException.class, () -> registry.addDevice(
                        new Device(device, AuthenticationType.SAS))),
                ErrorCodeDescription.DeviceAlreadyExists);
        code(
                fails("a method of who is away", IotHubNotFoundException.class, () -> methods.invoke(
                        device, "do-it", atOnce)),
                ErrorCodeDescription.DeviceNotOnline);
        RegistryClient stranger = new RegistryClient(Kit.withWrongKey(policy(OWNER)));
        fails("a wrong key", IotHubUnauthorizedException.class, () -> stranger.getDevice(device));
    }

    private static void code(IotHubException error, ErrorCodeDescription wanted) {
        equal(error.getErrorCodeDescription(), wanted, "code (" + error.getErrorCode() + ")");
    }

    private static void commands(IotHubServiceClientProtocol protocol) throws Exception {
        JsonObject identity = newDevice("java-sends");
        Inbox<com.microsoft.azure.sdk.iot.device.Message> commands = new Inbox<>();
        DeviceClient device = new DeviceClient(Kit.connectionString(identity), Transport.MQTT.protocol);
        device.setMessageCallback(
                (message, _) -> {
                    commands.put(message);
                    return IotHubMessageResult.COMPLETE;
                },
                null);
        device.open(false);
        MessagingClient client = new MessagingClient(policy("service"), protocol);
        client.open(WAIT_MS);
        for (int number = 0; number < 10; number += 1) {
            Message message = new Message("n" + number);
            message.setProperties(new HashMap<>(Map.of("colour", "blue")));
            client.send(id(identity), message, WAIT_MS);
            var found = commands.next("command " + number);
            equal(cases.Device.text(found) + found.getProperty("colour"), "n" + number + "blue", "command");
        }
        fails("nobody", IotHubNotFoundException.class, () -> client.send("nobody-here", new Message("x"), WAIT_MS));
        client.close();
        hasEnded();
        device.close();
    }

    /** The thread of a closed client ends: it would go round and round otherwise. */
    private static void hasEnded() throws Exception {
        until("the client's thread ends", () -> {
            Thread[] threads = new Thread[64];
            int count = Thread.currentThread().getThreadGroup().enumerate(threads);
            return IntStream.range(0, count).noneMatch(at -> threads[at].getName().contains("MessagingClient"));
        });
    }

    private static void refused(IotHubServiceClientProtocol protocol) throws Exception {
        MessagingClient client = new MessagingClient(Kit.withWrongKey(policy("service")), protocol);
        fails("a wrong key", IotHubUnauthorizedException.class, () -> client.open(WAIT_MS));
        client.close();
    }

    /** A service hears what became of its commands, whatever the devices speak. */
    private static void feedback(IotHubServiceClientProtocol protocol) throws Exception {
        Inbox<FeedbackRecord> told = new Inbox<>();
        var processor = new MessageFeedbackProcessorClient(policy("service"), protocol, batch -> {
            batch.getRecords().forEach(told::put);
            return AcknowledgementType.COMPLETE;
        });
        processor.start(WAIT_MS);
        MessagingClient client = new MessagingClient(policy("service"), protocol);
        client.open(WAIT_MS);
        for (Transport transport : Transport.values()) {
            JsonObject identity = newDevice("java-feedback-" + transport.label);
            DeviceClient device = new DeviceClient(Kit.connectionString(identity), transport.protocol,
                    cases.Device.options(transport).build());
            device.setMessageCallback((_, _) -> IotHubMessageResult.COMPLETE, null);
            cases.Device.open(device);
            Message message = new Message("important");
            message.setMessageId("m-" + transport.label);
            message.setDeliveryAcknowledgement(DeliveryAcknowledgement.Full);
            client.send(id(identity), message, WAIT_MS);
            FeedbackRecord record = told.next("feedback on a command over " + transport);
            equal(
                    List.of(record.getOriginalMessageId(), record.getDeviceId(), record.getStatusCode()),
                    List.of(message.getMessageId(), id(identity), FeedbackStatusCode.success),
                    "feedback");
            device.close();
        }
        client.close();
        processor.stop();
    }

    private static void fileNotifications(IotHubServiceClientProtocol protocol) throws Exception {
        Inbox<FileUploadNotification> told = new Inbox<>();
        var processor = new FileUploadNotificationProcessorClient(policy("service"), protocol, notification -> {
            told.put(notification);
            return AcknowledgementType.COMPLETE;
        });
        processor.start(WAIT_MS);
        String device = Devices.upload("notes/today.txt", "a note");
        FileUploadNotification notification = told.next("notification");
        equal(
                List.of(notification.getDeviceId(), notification.getBlobName(), notification.getBlobSizeInBytes()),
                List.of(device, device + "/notes/today.txt", 6L),
                "notification");
        processor.stop();
    }
}
