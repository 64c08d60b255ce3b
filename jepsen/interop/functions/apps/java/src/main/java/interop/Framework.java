package interop;

import com.microsoft.azure.functions.internal.spi.middleware.Middleware;
import com.microsoft.azure.functions.internal.spi.middleware.MiddlewareChain;
import com.microsoft.azure.functions.internal.spi.middleware.MiddlewareContext;
import com.microsoft.azure.functions.spi.inject.FunctionInstanceInjector;
import java.lang.reflect.InvocationTargetException;
import java.util.List;

/** Creates instances and wraps invocations, as a dependency injection framework does. */
public class Framework implements FunctionInstanceInjector, Middleware {
  @Override
  public <T> T getInstance(Class<T> type) throws ReflectiveOperationException {
    return type == Probes.class ? type.cast(new Probes(System.getenv("SERVICE"))) : type.getConstructor().newInstance();
  }

  @Override
  public void invoke(MiddlewareContext context, MiddlewareChain chain) throws Exception {
    try {
      chain.doNext(context);
    } catch (InvocationTargetException error) {
      if (!List.of("connect", "read").contains(context.getFunctionName())) {
        throw error;
      }
      context.updateReturnValue(error.getCause().toString());
    }
  }
}
