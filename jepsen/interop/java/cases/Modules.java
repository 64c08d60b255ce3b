package cases;

import static cases.Device.invoke;
import static cases.Device.patchDesired;
import static cases.Kit.WAIT_MS;
import static cases.Kit.bodies;
import static cases.Kit.equal;
import static cases.Kit.id;
import static cases.Kit.newDevice;

import cases.Device.Transport;
import cases.Kit.Inbox;
import com.google.gson.JsonObject;
import com.google.gson.JsonPrimitive;
import com.microsoft.azure.sdk.iot.device.Message;
import com.microsoft.azure.sdk.iot.device.ModuleClient;
import com.microsoft.azure.sdk.iot.device.twin.DirectMethodResponse;
import com.microsoft.azure.sdk.iot.device.twin.Twin;
import java.util.List;
import java.util.Map;

/** Modules of {@code iot-device-client}: {@code java.TRANSPORT.module}. */
final class Modules {
    private Modules() {}

    static void register() {
        for (Transport transport : Transport.values()) {
            // The client has no modules over HTTPS.
            if (transport.isLasting()) {
                Runner.test("java." + transport.label + ".module", "single", () -> module(transport));
            }
        }
    }

    /** Telemetry, a method and a desired change of a module. */
    private static void module(Transport transport) throws Exception {
        String device = id(newDevice("java-module"));
        JsonObject module = Kit.runner("module", "device", device, "module", "camera").getAsJsonObject();
        String place = device + "/modules/camera";
        ModuleClient client = new ModuleClient(Kit.connectionString(module), transport.protocol);
        Device.open(client);
        client.sendEvent(new Message("of a module"), WAIT_MS);
        equal(bodies(device, 1), List.of("of a module"), "telemetry");
        client.subscribeToMethods(
                (_, payload, _) -> new DirectMethodResponse(200, payload.getPayloadAsJsonElement()), null);
        JsonPrimitive payload = new JsonPrimitive("hello");
        equal(invoke(place, "echo", payload).get("payload"), payload, "method");
        Inbox<Twin> changes = new Inbox<>();
        client.subscribeToDesiredProperties((twin, _) -> changes.put(twin), null);
        int version = patchDesired(place, Map.of("zoom", 2));
        equal(changes.next("desired change").getDesiredProperties().getVersion(), version, "desired change");
        client.close();
    }
}
