package fleetline.worker;

import com.microsoft.azure.functions.OutputBinding;
import com.microsoft.azure.functions.RetryContext;
import com.microsoft.azure.functions.RpcException;
import com.microsoft.azure.functions.TraceContext;
import com.microsoft.azure.functions.internal.spi.middleware.MiddlewareContext;
import java.lang.annotation.Annotation;
import java.lang.reflect.Type;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.Optional;
import java.util.logging.Logger;
import java.util.stream.Stream;

/** One call of a function: binds its arguments, runs it inside the app's middleware, and collects its outputs. */
final class Invocation implements MiddlewareContext {
  private final FunctionMethod function;
  private final Rpc.InvocationRequest request;
  private final Logger logger;
  private final Map<String, Object> inputs = new HashMap<>();
  private final Map<String, Output> outputs = new LinkedHashMap<>();
  private Object returned;

  Invocation(FunctionMethod function, Rpc.InvocationRequest request, Link link) {
    this.function = function;
    this.request = request;
    logger = new InvocationLogger(link, function.name, request.getInvocationId());
  }

  Rpc.InvocationResponse.Builder run() throws Exception {
    Thread.currentThread().setContextClassLoader(function.jar.loader);
    proceed(0);
    var response = Rpc.InvocationResponse.newBuilder().setReturnValue(Values.write(returned));
    outputs.forEach((name, output) -> {
      if (output.value != null) {
        response.addOutputData(Rpc.ParameterBinding.newBuilder().setName(name).setData(Values.write(output.value)));
      }
    });
    return response;
  }

  private void proceed(int step) throws Exception {
    if (step < function.jar.middleware.size()) {
      function.jar.middleware.get(step).invoke(this, context -> proceed(step + 1));
    } else {
      returned = function.call(function.arguments.stream().map(this::bind).toArray());
    }
  }

  private Object bind(FunctionMethod.Argument argument) {
    Type type = argument.parameter().getParameterizedType();
    try {
      return switch (argument.source()) {
        case CONTEXT -> this;
        case OUTPUT -> outputs.computeIfAbsent(argument.name(), name -> new Output());
        case INPUT -> inputs.computeIfAbsent(argument.name(), name -> Values.read(input(name), type));
        case METADATA -> Values.readMetadata(metadata(argument.name()), type);
      };
    } catch (RuntimeException error) {
      throw new IllegalArgumentException(
          "\"" + argument.name() + "\" can't be converted to " + type.getTypeName() + ": " + error.getMessage(), error);
    }
  }

  private Rpc.TypedData input(String name) {
    for (Rpc.ParameterBinding input : request.getInputDataList()) {
      if (input.getName().equals(name)) {
        return input.getData();
      }
    }
    return Rpc.TypedData.getDefaultInstance();
  }

  /** A value of the trigger's metadata, or a route parameter, query parameter or header of an HTTP request. */
  private Rpc.TypedData metadata(String name) {
    return lookUp(request.getTriggerMetadataMap(), name)
        .or(() -> request.getInputDataList().stream()
            .map(input -> input.getData().getHttp())
            .flatMap(http -> Stream.of(http.getParamsMap(), http.getQueryMap(), http.getHeadersMap()))
            .flatMap(map -> lookUp(map, name).stream())
            .findFirst()
            .map(Values::write))
        .orElse(Rpc.TypedData.getDefaultInstance());
  }

  private static <T> Optional<T> lookUp(Map<String, T> map, String name) {
    return map.keySet().stream().filter(name::equalsIgnoreCase).findFirst().map(map::get);
  }

  @Override
  public Logger getLogger() {
    return logger;
  }

  @Override
  public String getInvocationId() {
    return request.getInvocationId();
  }

  @Override
  public String getFunctionName() {
    return function.name;
  }

  @Override
  public TraceContext getTraceContext() {
    var trace = request.getTraceContext();
    return new Trace(trace.getTraceParent(), trace.getTraceState(), trace.getAttributesMap());
  }

  @Override
  public RetryContext getRetryContext() {
    var retry = request.getRetryContext();
    var error = retry.getException();
    var previous = new Failure(error.getSource(), error.getStackTrace(), error.getMessage());
    return new Retry(retry.getRetryCount(), retry.getMaxRetryCount(), previous);
  }

  @Override
  public String getParameterName(String annotationName) {
    for (FunctionMethod.Argument argument : function.arguments) {
      for (Annotation annotation : argument.parameter().getAnnotations()) {
        if (annotation.annotationType().getSimpleName().equals(annotationName)) {
          return argument.name();
        }
      }
    }
    return null;
  }

  @Override
  public Object getParameterValue(String name) {
    // As in Azure, middleware sees a text before it is converted.
    if (input(name).hasString()) {
      return input(name).getString();
    }
    return function.arguments.stream().filter(one -> one.name().equals(name)).findFirst().map(this::bind).orElse(null);
  }

  @Override
  public void updateParameterValue(String name, Object value) {
    inputs.put(name, value);
  }

  @Override
  public Object getReturnValue() {
    return returned;
  }

  @Override
  public void updateReturnValue(Object value) {
    returned = value;
  }

  // The components are named after the methods that they implement.
  private record Trace(String getTraceparent, String getTracestate, Map<String, String> getAttributes)
      implements TraceContext {}

  private record Retry(int getRetrycount, int getMaxretrycount, RpcException getException) implements RetryContext {}

  private record Failure(String getSource, String getStacktrace, String getMessage) implements RpcException {}

  private static final class Output implements OutputBinding<Object> {
    private volatile Object value;

    @Override
    public Object getValue() {
      return value;
    }

    @Override
    public void setValue(Object value) {
      this.value = value;
    }
  }
}
