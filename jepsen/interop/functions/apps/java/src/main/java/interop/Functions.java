package interop;

import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import com.google.gson.annotations.SerializedName;
import com.microsoft.azure.functions.ExecutionContext;
import com.microsoft.azure.functions.HttpMethod;
import com.microsoft.azure.functions.HttpRequestMessage;
import com.microsoft.azure.functions.HttpResponseMessage;
import com.microsoft.azure.functions.HttpStatus;
import com.microsoft.azure.functions.OutputBinding;
import com.microsoft.azure.functions.annotation.AuthorizationLevel;
import com.microsoft.azure.functions.annotation.BindingName;
import com.microsoft.azure.functions.annotation.Cardinality;
import com.microsoft.azure.functions.annotation.CustomBinding;
import com.microsoft.azure.functions.annotation.EventGridTrigger;
import com.microsoft.azure.functions.annotation.EventHubOutput;
import com.microsoft.azure.functions.annotation.EventHubTrigger;
import com.microsoft.azure.functions.annotation.ExponentialBackoffRetry;
import com.microsoft.azure.functions.annotation.FixedDelayRetry;
import com.microsoft.azure.functions.annotation.FunctionName;
import com.microsoft.azure.functions.annotation.HttpTrigger;
import com.microsoft.azure.functions.annotation.TimerTrigger;
import com.microsoft.azure.functions.signalr.SignalRConnectionInfo;
import com.microsoft.azure.functions.signalr.SignalRMessage;
import com.microsoft.azure.functions.signalr.annotation.SignalRConnectionInfoInput;
import com.microsoft.azure.functions.signalr.annotation.SignalROutput;
import java.io.IOException;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.nio.file.StandardOpenOption;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;

/** A function app as one writes it for Azure. It does what python_v2/function_app.py does. */
public class Functions {
  private static final String HUB = "%REALTIME_HUB%";
  private static final String STREAM = "messages/events";

  /** What a device asks the app to do. */
  public static class Order {
    String say;
    String to;
    String join;
    String user;
    String command;
    Integer twin;
    String echo;
    String gate;
    String fail;
    @SerializedName("fail_one")
    String failOne;
  }

  public record Twin(Map<String, String> tags) {}

  public record Command(String deviceId, String body) {}

  public record GridEvent(String eventType, Map<String, Object> data) {}

  @FunctionName("events")
  @FixedDelayRetry(maxRetryCount = 2, delayInterval = "00:00:01")
  public void events(
      @EventHubTrigger(name = "orders", eventHubName = STREAM, connection = "Hub") List<Order> orders,
      @BindingName("SystemPropertiesArray") Map<String, Object>[] system,
      @BindingName("PropertiesArray") List<Map<String, Object>> properties,
      @BindingName("SequenceNumberArray") long[] sequence,
      @BindingName("OffsetArray") String[] offset,
      @BindingName("EnqueuedTimeUtcArray") List<String> enqueued,
      @SignalROutput(name = "pages", hubName = HUB) OutputBinding<List<Object>> pages,
      @CustomBinding(name = "commands", type = "command", direction = "out") OutputBinding<List<Command>> commands,
      @CustomBinding(name = "twins", type = "twin", direction = "out") OutputBinding<List<Object>> twins,
      ExecutionContext context) throws IOException, InterruptedException {
    pages.setValue(new ArrayList<>());
    commands.setValue(new ArrayList<>());
    twins.setValue(new ArrayList<>());
    for (int at = 0; at < orders.size(); at++) {
      Order order = orders.get(at);
      var record = describe(system[at], properties.get(at), sequence[at], offset[at], enqueued.get(at));
      String device = (String) record.get("device");
      if (!device.startsWith(System.getenv("DEVICES"))) {
        continue;
      }
      waitAtGate(order.gate);
      failIfAsked(order.fail, context);
      if (order.say != null) {
        record.put("say", order.say);
        SignalRMessage message = new SignalRMessage("said", record);
        message.groupName = order.to;
        pages.getValue().add(message);
      }
      if (order.join != null) {
        pages.getValue().add(Map.of("action", "add", "userId", order.user, "groupName", order.join));
      }
      if (order.command != null) {
        commands.getValue().add(new Command(device, order.command));
      }
      if (order.twin != null) {
        var patch = Map.of("n", order.twin);
        twins.getValue().add(Map.of("deviceId", device, "tags", patch, "properties", Map.of("desired", patch)));
      }
    }
  }

  @FunctionName("single")
  @ExponentialBackoffRetry(maxRetryCount = 2, minimumInterval = "00:00:01", maximumInterval = "00:00:02")
  @EventHubOutput(name = "made", eventHubName = STREAM, connection = "Hub")
  public Map<String, Object> single(
      @EventHubTrigger(name = "order", eventHubName = STREAM, connection = "Hub", cardinality = Cardinality.ONE)
          Order order,
      @CustomBinding(name = "twin", type = "twin", direction = "in") Twin twin,
      @BindingName("SystemProperties") Map<String, Object> system,
      @BindingName("Properties") Map<String, Object> properties,
      @BindingName("SequenceNumber") long sequence,
      @BindingName("Offset") String offset,
      @BindingName("EnqueuedTimeUtc") String enqueued,
      ExecutionContext context) throws IOException {
    var record = describe(system, properties, sequence, offset, enqueued);
    if (!record.get("device").toString().startsWith(System.getenv("DEVICES"))) {
      return null;
    }
    failIfAsked(order.failOne, context);
    if (order.echo == null) {
      return null;
    }
    record.putAll(Map.of("echoed", order.echo, "note", twin.tags().get("note")));
    return record;
  }

  @FunctionName("changed")
  @SignalROutput(name = "$return", hubName = HUB)
  public static SignalRMessage changed(
      @CustomBinding(name = "change", type = "twinTrigger", direction = "in") JsonObject change) {
    return new SignalRMessage("changed", change);
  }

  @FunctionName("hello")
  public HttpResponseMessage hello(
      @HttpTrigger(name = "req", methods = {HttpMethod.GET, HttpMethod.POST}, route = "hello/{name}")
          HttpRequestMessage<Optional<String>> request,
      @BindingName("name") String name) {
    var body = Map.of("name", name, "query", request.getQueryParameters(), "body", request.getBody().orElse(""));
    return request.createResponseBuilder(HttpStatus.CREATED).header("x-mark", "1").body(body).build();
  }

  @FunctionName("negotiate")
  public SignalRConnectionInfo negotiate(
      @HttpTrigger(name = "req", authLevel = AuthorizationLevel.ANONYMOUS) HttpRequestMessage<Optional<String>> request,
      @SignalRConnectionInfoInput(name = "info", hubName = HUB, userId = "{query.user}") SignalRConnectionInfo info) {
    return info;
  }

  @FunctionName("tick")
  @SignalROutput(name = "$return", hubName = HUB)
  public SignalRMessage tick(@TimerTrigger(name = "timer", schedule = "*/2 * * * * *") String timer) {
    JsonObject status = JsonParser.parseString(timer).getAsJsonObject().getAsJsonObject("ScheduleStatus");
    return new SignalRMessage("tick", status.get("Next"));
  }

  @FunctionName("lifecycle")
  @SignalROutput(name = "$return", hubName = HUB)
  public SignalRMessage lifecycle(@EventGridTrigger(name = "event") GridEvent event) {
    return new SignalRMessage("lifecycle", event.eventType(), event.data());
  }

  /** The SignalR library has no annotation for its trigger. */
  @Retention(RetentionPolicy.RUNTIME)
  @CustomBinding(name = "call", type = "signalRTrigger", direction = "in")
  public @interface ClientCalls {
    String hubName();

    String category();

    String event();

    String[] parameterNames();
  }

  @FunctionName("add")
  public int add(
      @ClientCalls(hubName = HUB, category = "messages", event = "add", parameterNames = {"a", "b"}) String call,
      @BindingName("a") int first,
      @BindingName("b") int second) {
    return first + second;
  }

  private static Map<String, Object> describe(
      Map<String, Object> system, Map<String, Object> properties, long sequence, String offset, String enqueued) {
    Map<String, Object> ofHub = new HashMap<>();
    system.forEach((name, value) -> ofHub.put(name.replace("iothub-", ""), value));
    return new HashMap<>(Map.of(
        "device", ofHub.getOrDefault("connection-device-id", ""),
        "system", ofHub, "properties", properties, "sequence", sequence, "offset", offset, "enqueued", enqueued));
  }

  private static void waitAtGate(String gate) throws IOException, InterruptedException {
    if (gate == null || Files.exists(Path.of(gate))) {
      return;
    }
    Path pid = Files.writeString(Path.of(gate + ".new"), Long.toString(ProcessHandle.current().pid()));
    Files.move(pid, Path.of(gate + ".pid"), StandardCopyOption.ATOMIC_MOVE);
    while (!Files.exists(Path.of(gate))) {
      Thread.sleep(50);
    }
  }

  private static void failIfAsked(String trace, ExecutionContext context) throws IOException {
    if (trace != null) {
      String line = context.getRetryContext().getRetrycount() + "\n";
      Files.writeString(Path.of(trace), line, StandardOpenOption.CREATE, StandardOpenOption.APPEND);
      throw new IllegalStateException("the record can't be processed");
    }
  }
}
