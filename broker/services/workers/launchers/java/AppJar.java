package fleetline.worker;

import com.microsoft.azure.functions.internal.spi.middleware.Middleware;
import com.microsoft.azure.functions.spi.inject.FunctionInstanceInjector;
import java.io.IOException;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.ServiceLoader;

/**
 * An app's jar with the libraries in lib/, and the middleware and instance injector that they provide.
 *
 * <p>An app shares only the Functions API and Gson with the launcher, so it can bring its own gRPC, protobuf or Guava.
 * Gson is shared so that the launcher recognizes annotations such as SerializedName on the app's classes.
 */
final class AppJar {
  final ClassLoader loader;
  final List<Middleware> middleware;
  private final List<FunctionInstanceInjector> injectors;

  AppJar(Path jar) throws IOException {
    List<URL> urls = new ArrayList<>(List.of(jar.toUri().toURL()));
    addJars(jar.resolveSibling("lib"), urls);
    // Older Maven plugins leave the annotations out of lib/.
    addJars(Path.of(System.getProperty("fleetline.annotations")), urls);
    loader = new URLClassLoader(urls.toArray(URL[]::new), new SharedClasses());
    Thread.currentThread().setContextClassLoader(loader);
    middleware = services(Middleware.class);
    injectors = services(FunctionInstanceInjector.class);
    if (injectors.size() > 1) {
      throw new IllegalStateException("the app has more than one FunctionInstanceInjector: " + injectors);
    }
  }

  /** The object on which one invocation runs. */
  Object instance(Class<?> type) throws Exception {
    return injectors.isEmpty() ? type.getDeclaredConstructor().newInstance() : injectors.get(0).getInstance(type);
  }

  private <T> List<T> services(Class<T> type) {
    return ServiceLoader.load(type, loader).stream().map(ServiceLoader.Provider::get).toList();
  }

  private static void addJars(Path directory, List<URL> urls) throws IOException {
    if (!Files.isDirectory(directory)) {
      return;
    }
    try (var files = Files.list(directory)) {
      for (Path jar : files.filter(file -> file.toString().endsWith(".jar")).sorted().toList()) {
        urls.add(jar.toUri().toURL());
      }
    }
  }

  private static final class SharedClasses extends ClassLoader {
    SharedClasses() {
      super(getPlatformClassLoader());
    }

    @Override
    protected Class<?> findClass(String name) throws ClassNotFoundException {
      if (name.startsWith("com.microsoft.azure.functions.") || name.startsWith("com.google.gson.")) {
        return getSystemClassLoader().loadClass(name);
      }
      throw new ClassNotFoundException(name);
    }
  }
}
