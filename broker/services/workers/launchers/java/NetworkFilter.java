package fleetline.worker;

import java.net.InetAddress;
import java.net.NetworkInterface;
import java.net.SocketException;
import java.util.List;

/**
 * Keeps an app's connections away from the node's internal ports and from link-local addresses.
 *
 * <p>The kernel can filter only by port (see network_filter.rs). This class is on the boot class path, because
 * NetworkAgent makes the JDK call it. It doesn't see the connections of native code.
 */
public final class NetworkFilter {
  private static final List<String> PORTS =
      List.of(System.getenv().getOrDefault("FLEETLINE_CLOSED_PORTS", "").split(","));

  private NetworkFilter() {}

  /** Throws if the app may not connect to this address. */
  public static void check(InetAddress address, int port) throws SocketException {
    if (address.isLinkLocalAddress() || (PORTS.contains(Integer.toString(port)) && isLocal(address))) {
      throw new SocketException("Permission denied: " + address.getHostAddress() + ":" + port + " (FLEETLINE_NETWORK)");
    }
  }

  private static boolean isLocal(InetAddress address) throws SocketException {
    return address.isLoopbackAddress()
        || address.isAnyLocalAddress()
        || NetworkInterface.getByInetAddress(address) != null;
  }
}
