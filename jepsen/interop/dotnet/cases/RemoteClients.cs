// SignalR clients that realtime/app_servers.js controls, with one JSON object per line on standard input and output.
using System.Text.Json;
using System.Text.Json.Nodes;
using Microsoft.AspNetCore.Http.Connections;
using Microsoft.AspNetCore.SignalR.Client;
using Microsoft.Extensions.DependencyInjection;

namespace Cases;

internal static class RemoteClients
{
    public static async Task Serve()
    {
        var clients = new Dictionary<string, HubConnection>();
        while (await Console.In.ReadLineAsync() is { } line)
        {
            var command = JsonNode.Parse(line)!;
            var name = (string)command["name"]!;
            try
            {
                object? result = null;
                if ((string?)command["method"] is { } method)
                {
                    result = await clients[name].InvokeCoreAsync<object?>(method, [.. command["args"]!.AsArray().Select(Argument)]);
                }
                else
                {
                    clients[name] = Build(name, command);
                    await clients[name].StartAsync();
                }
                Report(name, "answer", new { result });
            }
            catch (Exception error)
            {
                Report(name, "answer", new { error = error.Message });
            }
        }
    }

    private static object? Argument(JsonNode? value) => value is JsonArray ? value.Deserialize<string[]>() : (string?)value;

    private static void Report(string name, string kind, object? value) => Console.WriteLine(JsonSerializer.Serialize(new { name, kind, value }));

    private static HubConnection Build(string name, JsonNode command)
    {
        var builder = new HubConnectionBuilder()
            .WithUrl((string)command["url"]!, (HttpTransportType)(int)command["transport"]!)
            .WithServerTimeout(Patience)
            .WithStatefulReconnect()
            .WithAutomaticReconnect(command["delays"]!.AsArray().Select(ms => TimeSpan.FromMilliseconds((int)ms!)).ToArray());
        var connection = ((string?)command["protocol"] == "msgpack" ? builder.AddMessagePackProtocol() : builder).Build();
        connection.On<string>("welcome", id => Report(name, "welcome", id));
        connection.On<string>("message", text => Report(name, "message", text));
        connection.On<string, string?>("left", (id, _) => Report(name, "left", id));
        var proceed = new SemaphoreSlim(0);
        connection.On("proceed", () => { proceed.Release(); });
        connection.On<string, string>("question", async question =>
        {
            await proceed.WaitAsync();
            return $"{question} {name}";
        });
        connection.Closed += error => Task.Run(() => Report(name, "closed", error?.Message));
        return connection;
    }
}
