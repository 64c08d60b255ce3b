using Microsoft.Azure.Functions.Worker;

namespace Bench;

public static class Take
{
    [Function("take")]
    public static void Run([EventHubTrigger("messages/events", Connection = "Hub", ConsumerGroup = "bench")] string[] events) =>
        ArgumentOutOfRangeException.ThrowIfZero(events.Length);
}
