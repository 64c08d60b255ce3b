package fleetline.worker;

import java.lang.reflect.InvocationTargetException;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;

/** Answers the node's requests: loads the functions that the node has found in function.json files, and calls them. */
final class App {
  private static final List<String> CAPABILITIES = List.of(
      "TypedDataCollection", "RpcHttpBodyOnly", "RawHttpBodyBytes", "RpcHttpTriggerMetadataRemoved", "WorkerStatus",
      "HandlesWorkerTerminateMessage");
  private static final Rpc.StatusResult SUCCESS =
      Rpc.StatusResult.newBuilder().setStatus(Rpc.StatusResult.Status.Success).build();

  private final Link link;
  private final Map<String, AppJar> jars = new HashMap<>();
  private final Map<String, FunctionMethod> functions = new ConcurrentHashMap<>();

  App(Link link) {
    this.link = link;
  }

  void receive(Rpc.StreamingMessage request) {
    var reply = Rpc.StreamingMessage.newBuilder().setRequestId(request.getRequestId());
    switch (request.getContentCase()) {
      case WORKER_INIT_REQUEST -> reply.setWorkerInitResponse(initialize());
      case FUNCTIONS_METADATA_REQUEST -> reply.setFunctionMetadataResponse(
          Rpc.FunctionMetadataResponse.newBuilder().setUseDefaultMetadataIndexing(true).setResult(SUCCESS));
      case FUNCTION_LOAD_REQUEST -> reply.setFunctionLoadResponse(load(request.getFunctionLoadRequest()));
      case INVOCATION_REQUEST -> reply.setInvocationResponse(invoke(request.getInvocationRequest()));
      case WORKER_STATUS_REQUEST -> reply.setWorkerStatusResponse(Rpc.WorkerStatusResponse.getDefaultInstance());
      case WORKER_TERMINATE -> System.exit(0);
      default -> {
        // Workers ignore messages that they do not know.
        return;
      }
    }
    link.send(reply);
  }

  private static Rpc.WorkerInitResponse initialize() {
    var response = Rpc.WorkerInitResponse.newBuilder().setResult(SUCCESS);
    CAPABILITIES.forEach(name -> response.putCapabilities(name, "true"));
    return response.build();
  }

  private synchronized Rpc.FunctionLoadResponse load(Rpc.FunctionLoadRequest request) {
    var response = Rpc.FunctionLoadResponse.newBuilder().setFunctionId(request.getFunctionId());
    try {
      String file = request.getMetadata().getScriptFile();
      if (!jars.containsKey(file)) {
        jars.put(file, new AppJar(Path.of(file)));
      }
      functions.put(request.getFunctionId(), new FunctionMethod(jars.get(file), request.getMetadata()));
      return response.setResult(SUCCESS).build();
    } catch (Throwable error) {
      return response.setResult(failure(error)).build();
    }
  }

  private Rpc.InvocationResponse invoke(Rpc.InvocationRequest request) {
    String id = request.getInvocationId();
    try {
      Invocation invocation = new Invocation(functions.get(request.getFunctionId()), request, link);
      var response = invocation.run().setInvocationId(id).setResult(SUCCESS).build();
      if (response.getSerializedSize() > link.maxResultBytes()) {
        throw new IllegalStateException(
            "the result has " + response.getSerializedSize() + " bytes, and the limit is " + link.maxResultBytes());
      }
      return response;
    } catch (Throwable error) {
      return Rpc.InvocationResponse.newBuilder().setInvocationId(id).setResult(failure(error)).build();
    }
  }

  private static Rpc.StatusResult failure(Throwable error) {
    boolean isWrapper = error instanceof InvocationTargetException || error instanceof ExceptionInInitializerError;
    if (isWrapper && error.getCause() != null) {
      return failure(error.getCause());
    }
    return Rpc.StatusResult.newBuilder()
        .setStatus(Rpc.StatusResult.Status.Failure)
        .setException(InvocationLogger.describe(error))
        .build();
  }
}
