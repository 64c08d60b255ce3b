using System.Text.Json;
using System.Text.Json.Nodes;
using Azure.Messaging.EventHubs;
using Microsoft.Azure.Functions.Worker;

namespace Sample;

public record HubMessage(string Target, object?[] Arguments, string? GroupName = null, string? UserId = null);

public record Command(string DeviceId, string Body);

public class Outputs
{
    [SignalROutput(HubName = "%REALTIME_HUB%")]
    public List<object> Pages { get; } = [];

    [CommandOutput]
    public List<Command> Commands { get; } = [];

    [TwinOutput]
    public List<object> Twins { get; } = [];
}

// Does with each record what functions/apps/python_v2/function_app.py does.
public class Telemetry
{
    [Function("events")]
    [FixedDelayRetry(2, "00:00:01")]
    public async Task<Outputs> Batch([Amqp.EventHubTrigger("messages/events")] EventData[] events, FunctionContext context)
    {
        var outputs = new Outputs();
        foreach (var data in events.Where(IsOurs))
        {
            var body = JsonNode.Parse(data.EventBody)!;
            if ((string?)body["gate"] is { } gate) await WaitAtGate(gate);
            if ((string?)body["fail"] is { } trace) Fail(trace, context);
            if (body["say"] is { } say) outputs.Pages.Add(new HubMessage("said", [Describe(data, new() { ["say"] = say })], (string?)body["to"]));
            if (body["join"] is { } group) outputs.Pages.Add(new { Action = "add", UserId = body["user"], GroupName = group });
            if ((string?)body["command"] is { } command) outputs.Commands.Add(new(Device(data), command));
            if (body["twin"] is { } n) outputs.Twins.Add(new { DeviceId = Device(data), Tags = new { n }, Properties = new { Desired = new { n } } });
        }
        return outputs;
    }

    [Function("single")]
    [ExponentialBackoffRetry(2, "00:00:01", "00:00:02")]
    [EventHubOutput("messages/events")]
    public object? One([Amqp.EventHubTrigger("messages/events", IsBatched = false)] EventData data, [TwinInput] JsonObject? twin, FunctionContext context)
    {
        if (!IsOurs(data)) return null;
        var body = JsonNode.Parse(data.EventBody)!;
        if ((string?)body["fail_one"] is { } trace) Fail(trace, context);
        return body["echo"] is { } echo ? Describe(data, new() { ["echoed"] = echo, ["note"] = twin?["tags"]?["note"] }) : null;
    }

    [Function("changed")]
    [SignalROutput(HubName = "%REALTIME_HUB%")]
    public HubMessage Changed([TwinTrigger] JsonElement change) => new("changed", [change]);

    [Function("lifecycle")]
    [SignalROutput(HubName = "%REALTIME_HUB%")]
    public HubMessage Lifecycle([EventGridTrigger] JsonElement received) =>
        new("lifecycle", [received.GetProperty("eventType"), received.GetProperty("data")]);

    [Function("tick")]
    [SignalROutput(HubName = "%REALTIME_HUB%")]
    public HubMessage Tick([TimerTrigger("*/2 * * * * *", UseMonitor = false)] TimerInfo timer) => new("tick", [timer.ScheduleStatus?.Next]);

    static string Device(EventData data) => data.SystemProperties.GetValueOrDefault("iothub-connection-device-id") as string ?? "";

    static bool IsOurs(EventData data) => Device(data).StartsWith(Environment.GetEnvironmentVariable("DEVICES")!, StringComparison.Ordinal);

    static Dictionary<string, object?> Describe(EventData data, Dictionary<string, object?> more) => new(more)
    {
        ["device"] = Device(data),
        ["properties"] = data.Properties,
        ["sequence"] = data.SequenceNumber,
        ["offset"] = data.OffsetString,
        ["enqueued"] = data.EnqueuedTime,
        ["system"] = data.SystemProperties.ToDictionary(pair => pair.Key.Replace("iothub-", ""), pair => pair.Value),
    };

    static async Task WaitAtGate(string path)
    {
        if (File.Exists(path)) return;
        File.WriteAllText($"{path}.new", $"{Environment.ProcessId}");
        File.Move($"{path}.new", $"{path}.pid", overwrite: true);
        while (!File.Exists(path)) await Task.Delay(50);
    }

    static void Fail(string trace, FunctionContext context)
    {
        File.AppendAllText(trace, $"{context.RetryContext.RetryCount}\n");
        throw new InvalidDataException("the record can't be processed");
    }
}
