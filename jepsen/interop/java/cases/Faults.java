package cases;

import static cases.Kit.WAIT_MS;
import static cases.Kit.runner;
import static cases.Kit.until;

import cases.Device.Transport;
import cases.Kit.Inbox;
import com.azure.core.amqp.AmqpTransportType;
import com.azure.messaging.eventhubs.EventData;
import com.azure.messaging.eventhubs.EventHubConsumerAsyncClient;
import com.azure.messaging.eventhubs.EventHubProducerClient;
import com.azure.messaging.eventhubs.models.EventPosition;
import com.azure.messaging.eventhubs.models.SendOptions;
import com.google.gson.JsonObject;
import com.microsoft.azure.sdk.iot.device.ConnectionStatusChangeContext;
import com.microsoft.azure.sdk.iot.device.DeviceClient;
import com.microsoft.azure.sdk.iot.device.MultiplexingClient;
import com.microsoft.azure.sdk.iot.device.transport.IotHubConnectionStatus;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;

/** Devices of {@code iot-device-client}, and clients of {@code azure-messaging-eventhubs}, whose node goes away and comes back. */
final class Faults {
    private Faults() {}

    static void register() {
        Runner.test("fault.java.planned_restart", "lone", () -> outlives("stop"));
        Runner.test("fault.java.node_killed", "lone", () -> outlives("kill"));
        Runner.test("fault.java.multiplexed.node_killed", "lone", Faults::multiplexed);
        Runner.test("fault.java.events.node_killed", "lone", Faults::events);
        Runner.test("cluster.java.amqp.majority_lost", "cluster", Faults::majorityLost);
    }

    /** Three devices that listen on one connection. */
    private static List<Device> devicesOf(MultiplexingClient gateway) throws Exception {
        Set<String> reconnecting = ConcurrentHashMap.newKeySet();
        gateway.setConnectionStatusChangeCallback(change -> awaitDevices(change, reconnecting), null);
        gateway.open(false);
        List<Device> devices = new ArrayList<>();
        for (int number = 0; number < 3; number += 1) {
            JsonObject identity = Kit.newDevice("java-multiplexed");
            DeviceClient client = new DeviceClient(Kit.connectionString(identity), Transport.AMQPS.protocol);
            client.setConnectionStatusChangeCallback(
                    change -> {
                        if (change.getNewStatus() == IotHubConnectionStatus.DISCONNECTED_RETRYING) {
                            reconnecting.add(Kit.id(identity));
                        } else {
                            reconnecting.remove(Kit.id(identity));
                        }
                    },
                    null);
            Kit.Attempt connect = () -> gateway.registerDeviceClient(client, WAIT_MS);
            devices.add(Device.listening(identity, Transport.AMQPS, client, connect));
        }
        return devices;
    }

    /**
     * The workaround of the compatibility page. The SDK reports the connection before its last device. Without this wait, it
     * can reconnect that device a second time, and close the new session when the old session ends.
     */
    private static void awaitDevices(ConnectionStatusChangeContext change, Set<String> reconnecting) {
        if (change.getNewStatus() == IotHubConnectionStatus.CONNECTED) {
            try {
                until("all devices report their connection", reconnecting::isEmpty);
            } catch (Exception error) {
                throw new IllegalStateException(error);
            }
        }
    }

    private static void multiplexed() throws Exception {
        MultiplexingClient gateway = new MultiplexingClient(Kit.hostName(), Transport.AMQPS.protocol);
        List<Device> devices = devicesOf(gateway);
        for (int round = 0; round < 3; round += 1) {
            checkReachable(devices, "round " + round);
            runner("kill");
            runner("start");
        }
        checkReachable(devices, "the last round");
        gateway.close();
    }

    /** Devices keep their subscriptions although they have to log in while no partition has a leader. */
    private static void majorityLost() throws Exception {
        MultiplexingClient gateway = new MultiplexingClient(Kit.hostName(), Transport.AMQPS.protocol);
        List<Device> devices = devicesOf(gateway);
        Device single = Device.listening("java-single", Transport.AMQPS);
        devices.add(single);
        checkReachable(devices, "before");
        runner("kill", "node", 1);
        runner("kill", "node", 2);
        int before = runner("accepted", "relay", "amqp").getAsInt();
        runner("cut", "relay", "amqp");
        until("both clients try twice", () -> runner("accepted", "relay", "amqp").getAsInt() >= before + 4);
        runner("start", "node", 1);
        runner("start", "node", 2);
        checkReachable(devices, "after");
        gateway.close();
        single.close();
    }

    private static void events() throws Exception {
        var builder = Events.builder(AmqpTransportType.AMQP);
        Inbox<String> read = new Inbox<>();
        try (EventHubProducerClient producer = builder.buildProducerClient();
                EventHubConsumerAsyncClient consumer = builder.buildAsyncConsumerClient()) {
            // The stream of events ends with its connection, so an application subscribes again.
            consumer.receiveFromPartition("0", EventPosition.earliest())
                    .onErrorComplete()
                    .repeatWhen(ends -> ends.delayElements(Duration.ofSeconds(1)))
                    .subscribe(event -> read.put(event.getData().getBodyAsString()));
            for (int round = 0; round < 3; round += 1) {
                if (round > 0) {
                    runner("kill");
                    runner("start");
                }
                String mark = Events.mark("round " + round);
                producer.send(List.of(new EventData(mark)), new SendOptions().setPartitionId("0"));
                until(mark + " is read", () -> read.next(mark).equals(mark));
            }
        }
    }

    private static void outlives(String end) throws Exception {
        List<Device> devices = new ArrayList<>();
        for (Transport transport : Transport.values()) {
            devices.add(Device.listening("java-" + end, transport));
        }
        for (int round = 0; round < 3; round += 1) {
            checkReachable(devices, "round " + round);
            runner(end);
            runner("start");
        }
        checkReachable(devices, "the last round");
        for (Device device : devices) {
            device.close();
        }
    }

    /** All at once: each client waits for a time of its own before it tries again. */
    private static void checkReachable(List<Device> devices, String mark) throws Exception {
        ExecutorService threads = Executors.newFixedThreadPool(devices.size());
        try {
            List<Future<?>> checks = new ArrayList<>();
            for (Device device : devices) {
                checks.add(threads.submit(() -> {
                    device.checkReachable(mark);
                    return null;
                }));
            }
            for (Future<?> check : checks) {
                check.get();
            }
        } finally {
            threads.shutdownNow();
        }
    }
}
