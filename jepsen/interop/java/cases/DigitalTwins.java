package cases;

import static cases.Kit.WAIT_S;
import static cases.Kit.equal;
import static cases.Kit.id;
import static cases.Kit.newDevice;
import static cases.Kit.policy;

import cases.Device.Transport;
import com.google.gson.JsonObject;
import com.microsoft.azure.sdk.iot.device.DeviceClient;
import com.microsoft.azure.sdk.iot.device.twin.DirectMethodResponse;
import com.microsoft.azure.sdk.iot.service.digitaltwin.DigitalTwinClient;
import com.microsoft.azure.sdk.iot.service.digitaltwin.UpdateOperationUtility;
import com.microsoft.azure.sdk.iot.service.digitaltwin.models.DigitalTwinInvokeCommandRequestOptions;
import com.microsoft.azure.sdk.iot.service.digitaltwin.serialization.BasicDigitalTwin;
import java.util.HashMap;
import java.util.Map;

/** Digital twins with {@code iot-service-client} (Java). */
final class DigitalTwins {
    private DigitalTwins() {}

    static void register() {
        Runner.test("service.java.digital_twins", "single", DigitalTwins::updatesAndCommands);
    }

    private static void updatesAndCommands() throws Exception {
        JsonObject identity = newDevice("java-digital");
        String id = id(identity);
        DigitalTwinClient twins = new DigitalTwinClient(policy("service"));
        UpdateOperationUtility patch = new UpdateOperationUtility()
                .appendAddPropertyOperation("/rate", 5)
                .appendAddComponentOperation("/heater", new HashMap<>(Map.of("target", 21)));
        twins.updateDigitalTwin(id, patch.getUpdateOperations());
        BasicDigitalTwin twin = twins.getDigitalTwin(id, BasicDigitalTwin.class);
        equal(twin.getId(), id, "ID");
        Map<String, Object> target = Map.of("desiredValue", 21, "desiredVersion", 2);
        equal(twin.getCustomProperties().get("heater"), Map.of("$metadata", Map.of("target", target)), "component");

        DeviceClient device = Device.opened(identity, Transport.AMQPS);
        device.subscribeToMethods(
                (name, payload, _) -> new DirectMethodResponse(202, Map.of(name, payload.getPayloadAsJsonElement())),
                null);
        DigitalTwinInvokeCommandRequestOptions options = new DigitalTwinInvokeCommandRequestOptions();
        options.setConnectTimeoutInSeconds(WAIT_S);
        options.setResponseTimeoutInSeconds(WAIT_S);
        var root = twins.invokeCommandWithResponse(id, "reboot", "5", options).body();
        equal(root.getStatus(), 202, "status");
        equal(root.getPayloadAsJsonElement().getAsString(), "{\"reboot\":5}", "root command");
        var component = twins.invokeComponentCommandWithResponse(id, "heater", "report", "7", options).body();
        equal(component.getPayloadAsJsonElement().getAsString(), "{\"heater*report\":7}", "component command");
        device.close();
    }
}
