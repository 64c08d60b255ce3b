package interop;

import com.google.gson.annotations.SerializedName;
import com.microsoft.azure.functions.ExecutionContext;
import com.microsoft.azure.functions.HttpRequestMessage;
import com.microsoft.azure.functions.annotation.AuthorizationLevel;
import com.microsoft.azure.functions.annotation.BindingName;
import com.microsoft.azure.functions.annotation.FunctionName;
import com.microsoft.azure.functions.annotation.HttpTrigger;
import com.microsoft.azure.sdk.iot.service.twin.TwinClient;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.nio.channels.SocketChannel;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Arrays;
import java.util.List;
import java.util.Optional;
import java.util.logging.Level;

/** HTTP functions that show what a worker converts and may reach. Framework turns a refusal into the response. */
public class Probes {
  private final String connectionString;

  public record Reading(@SerializedName("t") double temperature) {}

  Probes(String connectionString) {
    this.connectionString = connectionString;
  }

  @FunctionName("note")
  public Object note(
      @HttpTrigger(name = "req", route = "note/{device}", authLevel = AuthorizationLevel.ANONYMOUS) String body,
      @BindingName("device") String device) throws Exception {
    return new TwinClient(connectionString).get(device).getTags().get("note");
  }

  @FunctionName("connect")
  public String connect(
      @HttpTrigger(name = "req", route = "connect/{port}", authLevel = AuthorizationLevel.ANONYMOUS) String body,
      @BindingName("port") int port) throws IOException {
    SocketChannel.open(new InetSocketAddress("127.0.0.1", port)).close();
    return "connected";
  }

  @FunctionName("read")
  public String read(@HttpTrigger(name = "req", authLevel = AuthorizationLevel.ANONYMOUS) String path)
      throws IOException {
    return Files.readString(Path.of(path));
  }

  @FunctionName("warmer")
  public Reading warmer(
      @HttpTrigger(name = "req", authLevel = AuthorizationLevel.ANONYMOUS) HttpRequestMessage<Optional<Reading>> request,
      ExecutionContext context) {
    Reading reading = request.getBody().orElse(new Reading(0));
    context.getLogger().log(Level.WARNING, "warming {0}", reading);
    return new Reading(reading.temperature() + 1);
  }

  @FunctionName("texts")
  public List<String> texts(@HttpTrigger(name = "req", authLevel = AuthorizationLevel.ANONYMOUS) List<String> batch) {
    return batch;
  }

  @FunctionName("bytes")
  public byte[] bytes(
      @HttpTrigger(name = "req", authLevel = AuthorizationLevel.ANONYMOUS) byte[] body, @BindingName("size") int size) {
    return Arrays.copyOf(body, size);
  }
}
