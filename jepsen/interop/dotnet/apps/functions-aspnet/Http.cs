using Microsoft.AspNetCore.Http;
using Microsoft.AspNetCore.Mvc;
using Microsoft.Azure.Functions.Worker;
using Microsoft.Extensions.Logging;

namespace Sample;

public class Http(ILogger<Http> log)
{
    [Function("Echo")]
    public async Task<IActionResult> Echo(
        [HttpTrigger(AuthorizationLevel.Anonymous, "get", "post", Route = "echo/{id:int}")] HttpRequest request, int id)
    {
        log.LogInformation("Echo {Id}", id);
        request.HttpContext.Response.Headers["x-sample"] = "yes";
        return new OkObjectResult(new
        {
            id,
            name = (string?)request.Query["name"],
            body = await new StreamReader(request.Body).ReadToEndAsync(),
            url = $"{request.Scheme}://{request.Host}{request.PathBase}{request.Path}",
            caller = request.HttpContext.Connection.RemoteIpAddress?.ToString(),
        });
    }

    [Function("Fail")]
    public IActionResult Fail([HttpTrigger(AuthorizationLevel.Function, "get")] HttpRequest request) =>
        throw new InvalidOperationException("failed on purpose");

    [Function("Slow")]
    public async Task<IActionResult> Slow([HttpTrigger(AuthorizationLevel.Anonymous, "get")] HttpRequest request, CancellationToken cancel)
    {
        log.LogInformation("Slow waits");
        await Task.Delay(Timeout.InfiniteTimeSpan, cancel);
        return new OkResult();
    }

    [Function("Stream")]
    public async Task Stream([HttpTrigger(AuthorizationLevel.Anonymous, "get")] HttpRequest request)
    {
        for (var i = 0; i < 3; i++)
        {
            await request.HttpContext.Response.WriteAsync($"part {i}\n");
            await Task.Delay(200);
        }
    }

    [Function("Many")]
    public ManyOutputs Many([HttpTrigger(AuthorizationLevel.Anonymous, "post")] HttpRequest request) =>
        new() { Response = new AcceptedResult(), Alert = "alert" };
}

public class ManyOutputs
{
    [HttpResult]
    public required IActionResult Response { get; init; }

    [EventHubOutput("alerts", Connection = "Events")]
    public string? Alert { get; init; }
}
