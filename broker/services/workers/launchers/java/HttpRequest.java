package fleetline.worker;

import com.microsoft.azure.functions.HttpMethod;
import com.microsoft.azure.functions.HttpRequestMessage;
import com.microsoft.azure.functions.HttpResponseMessage;
import com.microsoft.azure.functions.HttpStatus;
import com.microsoft.azure.functions.HttpStatusType;
import java.net.URI;
import java.util.Map;
import java.util.regex.Pattern;

/** The request that an HTTP function receives, with its body already converted. */
record HttpRequest(Rpc.RpcHttp http, Object body) implements HttpRequestMessage<Object> {
  /** Characters that clients send unescaped, but that java.net.URI refuses. */
  private static final Pattern UNESCAPED = Pattern.compile("[\"<>\\\\^`{|}]|%(?!\\p{XDigit}{2})");

  @Override
  public URI getUri() {
    return URI.create(
        UNESCAPED.matcher(http.getUrl()).replaceAll(found -> "%%%02X".formatted((int) found.group().charAt(0))));
  }

  @Override
  public HttpMethod getHttpMethod() {
    return HttpMethod.value(http.getMethod());
  }

  @Override
  public Map<String, String> getHeaders() {
    return http.getHeadersMap();
  }

  @Override
  public Map<String, String> getQueryParameters() {
    return http.getQueryMap();
  }

  @Override
  public Object getBody() {
    return body;
  }

  @Override
  public HttpResponseMessage.Builder createResponseBuilder(HttpStatus status) {
    return new HttpResponse().status(status);
  }

  @Override
  public HttpResponseMessage.Builder createResponseBuilder(HttpStatusType status) {
    return new HttpResponse().status(status);
  }
}
