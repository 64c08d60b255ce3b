package app;

import com.microsoft.azure.functions.ExecutionContext;
import com.microsoft.azure.functions.HttpMethod;
import com.microsoft.azure.functions.HttpRequestMessage;
import com.microsoft.azure.functions.HttpResponseMessage;
import com.microsoft.azure.functions.HttpStatus;
import com.microsoft.azure.functions.annotation.AuthorizationLevel;
import com.microsoft.azure.functions.annotation.BindingName;
import com.microsoft.azure.functions.annotation.Cardinality;
import com.microsoft.azure.functions.annotation.EventHubTrigger;
import com.microsoft.azure.functions.annotation.FixedDelayRetry;
import com.microsoft.azure.functions.annotation.FunctionName;
import com.microsoft.azure.functions.annotation.HttpTrigger;
import com.microsoft.azure.functions.annotation.TimerTrigger;
import java.util.Map;
import java.util.Optional;

public class Functions {
  @FunctionName("telemetry")
  @FixedDelayRetry(maxRetryCount = 2, delayInterval = "00:00:01")
  public void telemetry(
      @EventHubTrigger(name = "body", eventHubName = "messages/events", connection = "Hub", cardinality = Cardinality.ONE)
          String body,
      @BindingName("SystemProperties") Map<String, Object> system,
      ExecutionContext context) {
    context.getLogger().info(system.get("iothub-connection-device-id") + " sent " + body);
  }

  @FunctionName("hourly")
  public void hourly(@TimerTrigger(name = "timer", schedule = "0 0 * * * *") String timer, ExecutionContext context) {
    context.getLogger().info("the timer has fired");
  }

  @FunctionName("hello")
  public HttpResponseMessage hello(
      @HttpTrigger(name = "request", methods = HttpMethod.GET, authLevel = AuthorizationLevel.FUNCTION)
          HttpRequestMessage<Optional<String>> request) {
    return request.createResponseBuilder(HttpStatus.OK).body("Hello").build();
  }
}
