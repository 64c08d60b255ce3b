package fleetline.worker;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.InsecureChannelCredentials;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.okhttp.OkHttpChannelBuilder;
import io.grpc.protobuf.lite.ProtoLiteUtils;
import java.net.URI;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.function.Consumer;

/**
 * The gRPC stream to the node.
 *
 * <p>Each message is handled on a thread of a pool; the node limits the invocations in flight. A sender waits while
 * the stream is full, so a flood of log lines slows its function down instead of filling the heap.
 */
final class Link {
  /** The bytes that a message's frame takes in addition to its content. */
  private static final int MARGIN = 4096;

  private final ClientCall<Rpc.StreamingMessage, Rpc.StreamingMessage> call;
  private final ExecutorService threads = Executors.newCachedThreadPool();
  private final int maxMessageBytes;
  private boolean isClosed;

  Link(URI node, int maxMessageBytes) {
    this.maxMessageBytes = maxMessageBytes;
    var codec = ProtoLiteUtils.marshaller(Rpc.StreamingMessage.getDefaultInstance());
    var method = MethodDescriptor.newBuilder(codec, codec)
        .setType(MethodDescriptor.MethodType.BIDI_STREAMING)
        .setFullMethodName("AzureFunctionsRpcMessages.FunctionRpc/EventStream")
        .build();
    call = OkHttpChannelBuilder.forAddress(node.getHost(), node.getPort(), InsecureChannelCredentials.create())
        // An app's proxy is not for the connection to its own node.
        .proxyDetector(address -> null)
        .disableRetry()
        .flowControlWindow(4 << 20)
        .maxInboundMessageSize(maxMessageBytes)
        .build()
        .newCall(method, CallOptions.DEFAULT);
  }

  void open(String id, String secret, Consumer<Rpc.StreamingMessage> receiver) {
    Metadata headers = new Metadata();
    headers.put(Metadata.Key.of("fleetline-worker", Metadata.ASCII_STRING_MARSHALLER), id);
    headers.put(Metadata.Key.of("fleetline-secret", Metadata.ASCII_STRING_MARSHALLER), secret);
    call.start(new ClientCall.Listener<>() {
      @Override
      public void onMessage(Rpc.StreamingMessage message) {
        threads.execute(() -> receiver.accept(message));
        call.request(1);
      }

      @Override
      public void onReady() {
        wakeSenders(false);
      }

      @Override
      public void onClose(Status status, Metadata trailers) {
        wakeSenders(true);
        if (!status.isOk()) {
          System.err.println("worker: the stream ended: " + status);
        }
        System.exit(status.isOk() ? 0 : 1);
      }
    }, headers);
    call.request(1);
    send(Rpc.StreamingMessage.newBuilder().setStartStream(Rpc.StartStream.newBuilder().setWorkerId(id)));
  }

  /** The size of the largest result that fits into a message. */
  int maxResultBytes() {
    return maxMessageBytes - MARGIN;
  }

  synchronized void send(Rpc.StreamingMessage.Builder message) {
    boolean wasInterrupted = false;
    while (!isClosed && !call.isReady()) {
      try {
        wait();
      } catch (InterruptedException interruption) {
        // A function may leave its thread interrupted. Its result must still be sent.
        wasInterrupted = true;
      }
    }
    if (!isClosed) {
      call.sendMessage(message.build());
    }
    if (wasInterrupted) {
      Thread.currentThread().interrupt();
    }
  }

  private synchronized void wakeSenders(boolean hasClosed) {
    isClosed |= hasClosed;
    notifyAll();
  }
}
