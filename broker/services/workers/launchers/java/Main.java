package fleetline.worker;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStream;
import java.io.InputStreamReader;
import java.io.Writer;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.util.HashMap;
import java.util.Map;

/**
 * Entry point of the Java worker, which runs the output of the Azure Functions Maven plugin.
 *
 * <p>The node starts it in the app's directory. The first line of standard input is the secret for the node's gRPC
 * server. When standard input ends, the node is gone, and this process ends with everything that it has started.
 */
public final class Main {
  private Main() {}

  public static void main(String[] arguments) throws IOException, InterruptedException {
    Map<String, String> flags = new HashMap<>();
    for (int i = 0; i + 1 < arguments.length; i += 2) {
      flags.put(arguments[i], arguments[i + 1]);
    }
    BufferedReader node = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.US_ASCII));
    System.setIn(InputStream.nullInputStream());
    String secret = node.readLine();
    // The gRPC channel creates the default SSLContext, which reads the trust store only once.
    TrustStore.addHub();
    Link link = new Link(
        URI.create(flags.get("--functions-uri")), Integer.parseInt(flags.get("--functions-grpc-max-message-length")));
    link.open(flags.get("--functions-worker-id"), secret, new App(link)::receive);
    try {
      node.transferTo(Writer.nullWriter());
      // Java has no call that signals a process group.
      new ProcessBuilder("/bin/sh", "-c", "kill -KILL -" + ProcessHandle.current().pid()).start().waitFor();
    } finally {
      Runtime.getRuntime().halt(1);
    }
  }
}
