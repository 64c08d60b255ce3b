using System.Net;
using System.Text.Json;
using Microsoft.Azure.Functions.Worker;
using Microsoft.Azure.Functions.Worker.Http;
using Microsoft.Extensions.Logging;

namespace App;

public class Functions(ILogger<Functions> log)
{
    [Function("telemetry")]
    [FixedDelayRetry(2, "00:00:01")]
    public void Telemetry(
        [EventHubTrigger("messages/events", Connection = "Hub")] string[] events,
        Dictionary<string, JsonElement>[] systemPropertiesArray)
    {
        foreach (var (body, system) in events.Zip(systemPropertiesArray))
        {
            log.LogInformation("{Device} sent {Body}", system.GetValueOrDefault("iothub-connection-device-id"), body);
        }
    }

    [Function("hourly")]
    public void Hourly([TimerTrigger("0 0 * * * *")] TimerInfo timer) => log.LogInformation("the timer has fired");

    [Function("hello")]
    public async Task<HttpResponseData> Hello([HttpTrigger(AuthorizationLevel.Function, "get")] HttpRequestData request)
    {
        var response = request.CreateResponse(HttpStatusCode.OK);
        await response.WriteStringAsync("Hello");
        return response;
    }
}
