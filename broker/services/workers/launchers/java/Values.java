package fleetline.worker;

import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import com.google.gson.JsonElement;
import com.google.gson.JsonParser;
import com.google.gson.JsonSyntaxException;
import com.google.gson.reflect.TypeToken;
import com.google.protobuf.ByteString;
import com.microsoft.azure.functions.HttpRequestMessage;
import com.microsoft.azure.functions.HttpResponseMessage;
import java.lang.reflect.Array;
import java.lang.reflect.GenericArrayType;
import java.lang.reflect.ParameterizedType;
import java.lang.reflect.Type;
import java.lang.reflect.WildcardType;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.Optional;
import java.util.function.BiFunction;
import java.util.stream.IntStream;

/**
 * Converts between the protocol's values and the types of a function's parameters and results.
 *
 * <p>The node sends a body as JSON, text or bytes, depending on its content. The result depends on the parameter's type
 * instead: String and byte[] get the content, and Gson reads every other type from it.
 */
final class Values {
  private static final Gson GSON = new GsonBuilder().disableHtmlEscaping().create();

  private Values() {}

  static Object read(Rpc.TypedData data, Type type) {
    Class<?> raw = raw(type);
    if (raw == Optional.class) {
      return Optional.ofNullable(read(data, elementType(type)));
    }
    return switch (data.getDataCase()) {
      case DATA_NOT_SET -> raw.isPrimitive() ? Array.get(Array.newInstance(raw, 1), 0) : null;
      case STRING -> fromText(data.getString(), type);
      case JSON -> fromText(data.getJson(), type);
      case BYTES -> fromBytes(data.getBytes(), type);
      case INT -> fromText(Long.toString(data.getInt()), type);
      case DOUBLE -> fromText(Double.toString(data.getDouble()), type);
      case HTTP -> fromHttp(data.getHttp(), type);
      case COLLECTION_STRING -> batch(data.getCollectionString().getStringList(), type, Values::fromText);
      case COLLECTION_BYTES -> batch(data.getCollectionBytes().getBytesList(), type, Values::fromBytes);
      case COLLECTION_SINT64 -> fromText(GSON.toJson(data.getCollectionSint64().getSint64List()), type);
      case COLLECTION_DOUBLE -> fromText(GSON.toJson(data.getCollectionDouble().getDoubleList()), type);
      default -> throw new IllegalArgumentException("values of the form " + data.getDataCase() + " are not supported");
    };
  }

  /** Metadata comes as JSON, but a String parameter expects a time or an offset without quotes. */
  static Object readMetadata(Rpc.TypedData data, Type type) {
    if (raw(type) == Optional.class) {
      return Optional.ofNullable(readMetadata(data, elementType(type)));
    }
    return data.hasJson() && type == String.class
        ? fromJson(JsonParser.parseString(data.getJson()), type)
        : read(data, type);
  }

  static Rpc.TypedData write(Object value) {
    var data = Rpc.TypedData.newBuilder();
    if (value instanceof Optional<?> optional) {
      return write(optional.orElse(null));
    } else if (value instanceof String text) {
      data.setString(text);
    } else if (value instanceof byte[] bytes) {
      data.setBytes(ByteString.copyFrom(bytes));
    } else if (value instanceof HttpResponseMessage response) {
      data.setHttp(HttpResponse.write(response));
    } else if (value instanceof byte[][] batch) {
      return write(List.of(batch));
    } else if (value instanceof List<?> batch && !batch.isEmpty() && batch.stream().allMatch(byte[].class::isInstance)) {
      var bodies = batch.stream().map(body -> ByteString.copyFrom((byte[]) body)).toList();
      data.setCollectionBytes(Rpc.CollectionBytes.newBuilder().addAllBytes(bodies));
    } else if (value != null) {
      data.setJson(GSON.toJson(value));
    }
    return data.build();
  }

  private static Object fromHttp(Rpc.RpcHttp http, Type type) {
    var body = http.getBody().getBytes().isEmpty() ? Rpc.TypedData.getDefaultInstance() : http.getBody();
    return raw(type) == HttpRequestMessage.class
        ? new HttpRequest(http, read(body, elementType(type)))
        : read(body, type);
  }

  private static Object fromBytes(ByteString bytes, Type type) {
    if (type == Byte[].class) {
      return IntStream.range(0, bytes.size()).mapToObj(bytes::byteAt).toArray(Byte[]::new);
    }
    return type == byte[].class ? bytes.toByteArray() : fromText(bytes.toStringUtf8(), type);
  }

  private static Object fromText(String text, Type type) {
    if (type == String.class) {
      return text;
    }
    if (isVerbatim(type)) {
      return fromBytes(ByteString.copyFromUtf8(text), type);
    }
    if (isBatch(type) && isVerbatim(elementType(type))) {
      return batch(JsonParser.parseString(text).getAsJsonArray().asList(), type, Values::fromJson);
    }
    try {
      return GSON.fromJson(text, type);
    } catch (JsonSyntaxException error) {
      if (raw(type) == Object.class) {
        return text;
      }
      throw error;
    }
  }

  private static Object fromJson(JsonElement json, Type type) {
    return json.isJsonNull() ? null : fromText(json.isJsonPrimitive() ? json.getAsString() : json.toString(), type);
  }

  private static <T> Object batch(List<T> items, Type type, BiFunction<T, Type, Object> convert) {
    Class<?> raw = raw(type);
    if (!isBatch(type)) {
      // A String takes the whole batch as a JSON array, and Gson creates the other kinds of collections.
      Type form = Collection.class.isAssignableFrom(raw) ? elementType(type) : String.class;
      return fromText(GSON.toJson(items.stream().map(item -> convert.apply(item, form)).toList()), type);
    }
    Type element = elementType(type);
    List<Object> list = new ArrayList<>(items.size());
    items.forEach(item -> list.add(convert.apply(item, element)));
    if (!raw.isArray()) {
      return list;
    }
    Object array = Array.newInstance(raw.getComponentType(), list.size());
    for (int i = 0; i < list.size(); i++) {
      Array.set(array, i, list.get(i));
    }
    return array;
  }

  private static boolean isVerbatim(Type type) {
    return type == String.class || type == byte[].class || type == Byte[].class;
  }

  private static boolean isBatch(Type type) {
    return raw(type).isArray() || raw(type).isAssignableFrom(ArrayList.class);
  }

  private static Class<?> raw(Type type) {
    return type instanceof Class<?> plain ? plain : TypeToken.get(type).getRawType();
  }

  /** The T of an array, a list, an Optional or an HTTP request. */
  private static Type elementType(Type type) {
    if (type instanceof ParameterizedType generic) {
      Type argument = generic.getActualTypeArguments()[0];
      return argument instanceof WildcardType wildcard ? wildcard.getUpperBounds()[0] : argument;
    }
    if (type instanceof GenericArrayType array) {
      return array.getGenericComponentType();
    }
    return raw(type).isArray() ? raw(type).getComponentType() : Object.class;
  }
}
