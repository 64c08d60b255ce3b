package fleetline.worker;

import com.microsoft.azure.functions.ExecutionContext;
import com.microsoft.azure.functions.OutputBinding;
import java.lang.annotation.Annotation;
import java.lang.reflect.AnnotatedElement;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.lang.reflect.Parameter;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Set;

/**
 * The method of a function, and the source of each of its arguments.
 *
 * <p>Annotations are recognized by name, because their classes belong to the app.
 */
final class FunctionMethod {
  private static final String API = "com.microsoft.azure.functions.";

  enum Source { CONTEXT, INPUT, METADATA, OUTPUT }

  record Argument(Source source, String name, Parameter parameter) {}

  final AppJar jar;
  final String name;
  final List<Argument> arguments = new ArrayList<>();
  private final Class<?> type;
  private final Method method;

  FunctionMethod(AppJar jar, Rpc.RpcFunctionMetadata metadata) throws ReflectiveOperationException {
    this.jar = jar;
    name = metadata.getName();
    String entryPoint = metadata.getEntryPoint();
    int dot = entryPoint.lastIndexOf('.');
    if (dot < 0) {
      throw new IllegalArgumentException("entryPoint must be package.Class.method, but is \"" + entryPoint + "\"");
    }
    type = Class.forName(entryPoint.substring(0, dot), false, jar.loader);
    method = findMethod(entryPoint.substring(dot + 1));
    method.setAccessible(true);
    for (Parameter parameter : method.getParameters()) {
      arguments.add(argument(parameter, metadata.getBindingsMap().keySet()));
    }
  }

  Object call(Object[] values) throws Exception {
    return method.invoke(Modifier.isStatic(method.getModifiers()) ? null : jar.instance(type), values);
  }

  private Method findMethod(String methodName) throws ReflectiveOperationException {
    List<Method> overloads =
        Arrays.stream(type.getMethods()).filter(one -> one.getName().equals(methodName) && !one.isBridge()).toList();
    for (Method overload : overloads) {
      if (overloads.size() == 1 || name.equals(attribute(find(overload, "FunctionName"), "value"))) {
        return overload;
      }
    }
    throw new NoSuchMethodException(
        type.getName() + " has no public method " + methodName + " for the function " + name);
  }

  private static Argument argument(Parameter parameter, Set<String> bindings) throws ReflectiveOperationException {
    if (parameter.getType() == ExecutionContext.class) {
      return new Argument(Source.CONTEXT, "", parameter);
    }
    Source source = parameter.getType() == OutputBinding.class ? Source.OUTPUT : Source.INPUT;
    for (Annotation annotation : parameter.getAnnotations()) {
      Annotation custom = find(annotation.annotationType(), "CustomBinding");
      for (String binding : List.of(attribute(annotation, "name"), attribute(custom, "name"))) {
        if (bindings.contains(binding)) {
          return new Argument(source, binding, parameter);
        }
      }
    }
    String key = attribute(find(parameter, "BindingName"), "value");
    if (key.isEmpty()) {
      throw new IllegalArgumentException("the parameter \"" + parameter + "\" has no binding in function.json");
    }
    return new Argument(bindings.contains(key) ? source : Source.METADATA, key, parameter);
  }

  private static Annotation find(AnnotatedElement element, String simpleName) {
    return Arrays.stream(element.getAnnotations())
        .filter(annotation -> annotation.annotationType().getName().equals(API + "annotation." + simpleName))
        .findFirst()
        .orElse(null);
  }

  /** Empty if the annotation or its attribute doesn't exist. */
  private static String attribute(Annotation annotation, String attribute) throws ReflectiveOperationException {
    if (annotation == null) {
      return "";
    }
    try {
      Method getter = annotation.annotationType().getMethod(attribute);
      getter.setAccessible(true);
      return getter.invoke(annotation).toString();
    } catch (NoSuchMethodException absent) {
      return "";
    }
  }
}
