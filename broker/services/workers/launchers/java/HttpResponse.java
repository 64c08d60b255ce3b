package fleetline.worker;

import com.microsoft.azure.functions.HttpResponseMessage;
import com.microsoft.azure.functions.HttpStatus;
import com.microsoft.azure.functions.HttpStatusType;
import java.util.Map;
import java.util.TreeMap;

/** The response of an HTTP function, and its builder. */
final class HttpResponse implements HttpResponseMessage, HttpResponseMessage.Builder {
  private final Map<String, String> headers = new TreeMap<>(String.CASE_INSENSITIVE_ORDER);
  private HttpStatusType status = HttpStatus.OK;
  private Object body;

  static Rpc.RpcHttp write(HttpResponseMessage response) {
    return Rpc.RpcHttp.newBuilder()
        .setStatusCode(Integer.toString(response.getStatusCode()))
        // The interface has no way to list the headers of another implementation.
        .putAllHeaders(response instanceof HttpResponse own ? own.headers : Map.of())
        .setBody(Values.write(response.getBody()))
        .build();
  }

  @Override
  public HttpStatusType getStatus() {
    return status;
  }

  @Override
  public String getHeader(String name) {
    return headers.get(name);
  }

  @Override
  public Object getBody() {
    return body;
  }

  @Override
  public Builder status(HttpStatusType status) {
    this.status = status;
    return this;
  }

  @Override
  public Builder header(String name, String value) {
    headers.put(name, value);
    return this;
  }

  @Override
  public Builder body(Object body) {
    this.body = body;
    return this;
  }

  @Override
  public HttpResponseMessage build() {
    return this;
  }
}
