package bench;

import com.microsoft.azure.functions.HttpRequestMessage;
import com.microsoft.azure.functions.HttpResponseMessage;
import com.microsoft.azure.functions.HttpStatus;
import com.microsoft.azure.functions.annotation.EventHubTrigger;
import com.microsoft.azure.functions.annotation.HttpTrigger;
import java.util.List;
import java.util.Optional;

/** The benchmark's functions. The benchmark writes their function.json. */
public class Functions {
  public HttpResponseMessage hello(@HttpTrigger(name = "request") HttpRequestMessage<Optional<String>> request) {
    return request.createResponseBuilder(HttpStatus.OK).body("ok").build();
  }

  public void take(@EventHubTrigger(name = "events", eventHubName = "messages/events", connection = "Hub") List<String> events) {
    if (events.isEmpty()) {
      throw new IllegalArgumentException("the batch is empty");
    }
  }
}
