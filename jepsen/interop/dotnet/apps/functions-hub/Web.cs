using System.Globalization;
using System.Net;
using System.Net.Sockets;
using Microsoft.Azure.Functions.Worker;
using Microsoft.Azure.Functions.Worker.Http;

namespace Sample;

public class Web
{
    static readonly HttpClient Client = new();

    [Function("hello")]
    public async Task<HttpResponseData> Hello(
        [HttpTrigger(AuthorizationLevel.Function, "post", Route = "hello/{name}")] HttpRequestData request, string name, string a)
    {
        var response = request.CreateResponse(HttpStatusCode.Created);
        response.Headers.Add("x-mark", "1");
        await response.WriteAsJsonAsync(new { name, query = new { a }, body = await request.ReadAsStringAsync() });
        return response;
    }

    [Function("negotiate")]
    public string Negotiate(
        [HttpTrigger(AuthorizationLevel.Anonymous, "post")] HttpRequestData request,
        [SignalRConnectionInfoInput(HubName = "%REALTIME_HUB%", UserId = "{query.user}")] string connection) => connection;

    [Function("add")]
    public int Add([SignalRTrigger("%REALTIME_HUB%", "messages", "add", "a", "b")] string call, int a, int b) => a + b;

    [Function("publish")]
    [MqttOutput("lamps/{lamp}")]
    public object Publish([HttpTrigger(AuthorizationLevel.Anonymous, "post")] HttpRequestData request) => new { Payload = "on", Retain = true };

    // Tries an action in the sandbox, and returns its result or its error.
    [Function("attempt")]
    public string Attempt([HttpTrigger(AuthorizationLevel.Anonymous, "get")] HttpRequestData request, string action, string value)
    {
        try
        {
            return action switch
            {
                "pid" => $"{Environment.ProcessId}",
                "setting" => Environment.GetEnvironmentVariable(value) ?? "",
                "read" => File.ReadAllText(value),
                "get" => Client.GetStringAsync(value).Result,
                "connect" => Connect(int.Parse(value, CultureInfo.InvariantCulture)),
                "allocate" => Allocate(int.Parse(value, CultureInfo.InvariantCulture)),
                _ => throw new ArgumentOutOfRangeException(nameof(action)),
            };
        }
        catch (Exception error) when (error is SocketException or UnauthorizedAccessException)
        {
            return error.Message;
        }
    }

    static string Connect(int port)
    {
        using var client = new TcpClient("127.0.0.1", port);
        return "connected";
    }

    static string Allocate(int mebibytes)
    {
        var held = Enumerable.Range(0, mebibytes).Select(_ => new string('x', 1 << 19)).ToList();
        Thread.Sleep(Timeout.Infinite);
        return $"{held.Count}";
    }
}
