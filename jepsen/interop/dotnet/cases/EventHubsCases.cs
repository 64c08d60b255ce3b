// Azure.Messaging.EventHubs against the hub's stream.
using Azure.Messaging.EventHubs;
using Azure.Messaging.EventHubs.Consumer;
using Azure.Messaging.EventHubs.Primitives;
using Azure.Messaging.EventHubs.Producer;

namespace Cases;

internal static class EventHubsCases
{
    // One case at a time, so that each case reads only the events that it has sent.
    private const string OwnHub = "lone/dotnet";
    private const string Group = EventHubConsumerClient.DefaultConsumerGroupName;

    // A retry would hide a refusal.
    private static EventHubsRetryOptions NoRetries => new() { MaximumRetries = 0, TryTimeout = Patience };

    public static Case[] All() =>
    [
        new("dotnet.events.properties", OwnHub, Properties),
        new("dotnet.events.telemetry", OwnHub, Telemetry),
        new("dotnet.events.producer", OwnHub, () => RoundTrip(EventHubsTransportType.AmqpTcp)),
        new("dotnet.events.websocket.producer", OwnHub, () => RoundTrip(EventHubsTransportType.AmqpWebSockets)),
        new("dotnet.events.positions", OwnHub, Positions),
        new("dotnet.events.property_types", OwnHub, PropertyTypes),
        new("dotnet.events.keys", OwnHub, Keys),
        new("dotnet.events.idempotent", OwnHub, IdempotentProducer),
        new("dotnet.events.mistakes", OwnHub, Mistakes),
        new("dotnet.events.sizes", OwnHub, Sizes),
        new("dotnet.events.owner_level", OwnHub, OwnerLevel),
        new("dotnet.events.emulator", OwnHub, Emulator),
        new("dotnet.cluster.events.failover", "cluster", Failover),
    ];

    private static string ConnectionString(string name = "localhost", string? key = null)
    {
        key ??= Runner.Field((string)Runner.Hub["connectionStrings"]!["service"]!, "SharedAccessKey");
        return $"Endpoint=sb://localhost/;SharedAccessKeyName=service;SharedAccessKey={key};EntityPath={name}";
    }

    private static EventHubProducerClient Producer(string? connectionString = null, EventHubsTransportType transport = default) =>
        new(connectionString ?? ConnectionString(), new EventHubProducerClientOptions
        {
            RetryOptions = NoRetries,
            ConnectionOptions = { TransportType = transport },
        });

    private static PartitionReceiver Receiver(string partition, EventPosition from, PartitionReceiverOptions? options = null, string? connectionString = null) =>
        new(Group, partition, from, connectionString ?? ConnectionString(), options ?? new() { RetryOptions = NoRetries });

    private static Task Send(EventHubProducerClient producer, string partition, params EventData[] events) =>
        producer.SendAsync(events, new SendEventOptions { PartitionId = partition });

    private static EventData[] Events(params string[] bodies) => [.. bodies.Select(body => new EventData(body))];

    private static string[] Bodies(IEnumerable<EventData> events) => [.. events.Select(one => one.EventBody.ToString())];

    /// <summary>The sequence number of the partition's last event, or -1.</summary>
    private static async Task<long> Last(EventHubProducerClient producer, string partition) =>
        (await producer.GetPartitionPropertiesAsync(partition)).LastEnqueuedSequenceNumber;

    private static EventPosition After(long sequenceNumber) =>
        sequenceNumber < 0 ? EventPosition.Earliest : EventPosition.FromSequenceNumber(sequenceNumber, isInclusive: false);

    private static async Task<List<EventData>> Read(PartitionReceiver receiver, int count)
    {
        List<EventData> events = [];
        while (events.Count < count)
        {
            var before = events.Count;
            events.AddRange(await receiver.ReceiveBatchAsync(count - before, Patience));
            if (events.Count == before)
            {
                throw new CheckFailedException($"only {before} of {count} events came from partition {receiver.PartitionId}");
            }
        }
        return events;
    }

    /// <summary>Runs the action, and reads the events that it has added to any partition.</summary>
    private static async Task<List<(string Partition, EventData Event)>> AddedBy(EventHubProducerClient producer, Func<Task> action)
    {
        var partitions = await producer.GetPartitionIdsAsync();
        var before = await Task.WhenAll(partitions.Select(partition => Last(producer, partition)));
        await action();
        List<(string Partition, EventData Event)> added = [];
        foreach (var (partition, last) in partitions.Zip(before))
        {
            await using var receiver = Receiver(partition, After(last));
            // Sequence numbers have gaps, because the hub's own records share them.
            for (var (reached, end) = (last, await Last(producer, partition)); reached < end; reached = added[^1].Event.SequenceNumber)
            {
                added.Add((partition, (await Read(receiver, 1))[0]));
            }
        }
        return added;
    }

    private static async Task Properties()
    {
        await using var producer = Producer();
        var hub = await producer.GetEventHubPropertiesAsync();
        Equal(hub.Name, "localhost", "name");
        Equal(hub.PartitionIds, ["0", "1", "2", "3"], "partitions");
        var added = await AddedBy(producer, () => Send(producer, "2", Events("a", "b")));
        Equal(Bodies(added.Select(one => one.Event)), ["a", "b"], "bodies");
        var partition = await producer.GetPartitionPropertiesAsync("2");
        Equal(partition.LastEnqueuedSequenceNumber, added[1].Event.SequenceNumber, "last sequence number");
        Equal(partition.LastEnqueuedOffsetString, added[1].Event.OffsetString, "last offset");
        Equal(partition.IsEmpty, false, "is empty");
    }

    private static async Task Telemetry()
    {
        var device = (string)(await Runner.Call("device", new { prefix = "dotnet" }))!["deviceId"]!;
        await using var producer = Producer();
        var added = await AddedBy(producer, () => Runner.Rest("POST", $"/devices/{device}/messages/events", "21.5"));
        var telemetry = added.Select(one => one.Event).ToList();
        Equal(Bodies(telemetry), ["21.5"], "bodies");
        Equal(telemetry[0].SystemProperties["iothub-connection-device-id"], device, "device");
    }

    private static async Task RoundTrip(EventHubsTransportType transport)
    {
        await using var producer = Producer(transport: transport);
        var last = await Last(producer, "1");
        var bodies = Enumerable.Range(0, 500).Select(number => $"event {number} ü€").ToArray();
        using var batch = await producer.CreateBatchAsync(new CreateBatchOptions { PartitionId = "1" });
        Equal(Events(bodies).All(batch.TryAdd), true, "all events fit into the batch");
        await producer.SendAsync(batch);
        await using var receiver = Receiver("1", After(last), new() { RetryOptions = NoRetries, ConnectionOptions = { TransportType = transport } });
        Equal(Bodies(await Read(receiver, bodies.Length)), bodies, "bodies");
    }

    private static async Task Positions()
    {
        await using var producer = Producer();
        var added = await AddedBy(producer, () => Send(producer, "0", Events("first", "second", "third")));
        var second = added[1].Event;
        (EventPosition From, string Wanted)[] starts =
        [
            (EventPosition.FromSequenceNumber(second.SequenceNumber, isInclusive: true), "second"),
            (EventPosition.FromSequenceNumber(second.SequenceNumber, isInclusive: false), "third"),
            (EventPosition.FromOffset(second.OffsetString, isInclusive: true), "second"),
            (EventPosition.FromOffset(second.OffsetString, isInclusive: false), "third"),
            (EventPosition.FromEnqueuedTime(added[0].Event.EnqueuedTime.AddMilliseconds(-1)), "first"),
        ];
        foreach (var (from, wanted) in starts)
        {
            await using var receiver = Receiver("0", from);
            Equal(Bodies(await Read(receiver, 1)), [wanted], $"the first event from {from}");
        }
    }

    private static async Task PropertyTypes()
    {
        object[] values = ["ü€", true, (byte)200, (short)-3, 7, 7L, 7u, ulong.MaxValue, 1.5f, -2.25, Guid.NewGuid(), new DateTime(2024, 2, 29, 1, 2, 3, DateTimeKind.Utc)];
        var sent = new EventData("typed") { MessageId = "message-1", CorrelationId = "request-1", ContentType = "text/plain" };
        foreach (var value in values)
        {
            sent.Properties[value.GetType().Name] = value;
        }
        await using var producer = Producer();
        var found = (await AddedBy(producer, () => Send(producer, "0", sent))).Single().Event;
        Equal<string[]>([found.MessageId, found.CorrelationId, found.ContentType], ["message-1", "request-1", "text/plain"], "message properties");
        foreach (var (type, value) in sent.Properties)
        {
            Equal(found.Properties[type].GetType().Name, type, "type of a property");
            Equal(found.Properties[type], value, $"the property of type {type}");
        }
    }

    /// <summary>The buffered producer computes a key's partition itself. The hub must choose the same one for other producers.</summary>
    private static async Task Keys()
    {
        var keys = Enumerable.Range(0, 40).Select(number => new string('ü', number % 14) + $"machine-{number}").ToArray();
        await using var producer = Producer();
        await using var buffered = new EventHubBufferedProducerClient(ConnectionString(), new EventHubBufferedProducerClientOptions { RetryOptions = NoRetries });
        buffered.SendEventBatchFailedAsync += failed => Console.Out.WriteLineAsync(failed.Exception.ToString());
        var added = await AddedBy(producer, async () =>
        {
            foreach (var key in keys)
            {
                await producer.SendAsync(Events(key), new SendEventOptions { PartitionKey = key });
                await buffered.EnqueueEventAsync(new EventData(key), new EnqueueEventOptions { PartitionKey = key });
            }
            await buffered.FlushAsync();
        });
        Equal(added.Count, 2 * keys.Length, "events");
        var byKey = added.GroupBy(one => one.Event.EventBody.ToString(), one => one.Partition);
        Equal(byKey.Where(partitions => partitions.Distinct().Count() > 1).Select(partitions => partitions.Key), [], "keys in two partitions");
    }

    /// <summary>The second batch continues the sequence numbers of the first.</summary>
    private static async Task IdempotentProducer()
    {
        var options = new EventHubBufferedProducerClientOptions { EnableIdempotentRetries = true };
        await using var producer = Producer();
        await using var buffered = new EventHubBufferedProducerClient(ConnectionString(), options);
        buffered.SendEventBatchFailedAsync += failed => Console.Out.WriteLineAsync(failed.Exception.ToString());
        string[][] batches = [["one", "two"], ["three"]];
        var added = await AddedBy(producer, async () =>
        {
            foreach (var bodies in batches)
            {
                await buffered.EnqueueEventsAsync(Events(bodies), new EnqueueEventOptions { PartitionId = "0" });
                await buffered.FlushAsync();
            }
        });
        Equal(added.Select(one => one.Event.EventBody.ToString()), ["one", "two", "three"], "events");
    }

    /// <summary>Each mistake gives the exception that programs written for Azure catch.</summary>
    private static async Task Mistakes()
    {
        await using var wrongName = Producer(ConnectionString(name: "nothing"));
        await using var wrongKey = Producer(ConnectionString(key: Convert.ToBase64String(new byte[32])));
        await using var producer = Producer();
        (string What, Func<EventHubProducerClient, Task> Call)[] calls =
        [
            ("properties", client => client.GetEventHubPropertiesAsync()),
            ("sending", client => client.SendAsync(Events("lost"))),
        ];
        foreach (var (what, call) in calls)
        {
            var error = await Throws<EventHubsException>($"{what} with a wrong name", () => call(wrongName));
            Equal(error.Reason.ToString(), nameof(EventHubsException.FailureReason.ResourceNotFound), $"{what} with a wrong name");
            await Throws<UnauthorizedAccessException>($"{what} with a wrong key", () => call(wrongKey));
        }
        await Throws<ArgumentOutOfRangeException>("properties of an unknown partition", () => producer.GetPartitionPropertiesAsync("99"));
        await using var receiver = Receiver("99", EventPosition.Earliest);
        await Throws<ArgumentOutOfRangeException>("reading an unknown partition", () => Read(receiver, 1));
    }

    /// <summary>Whatever the SDK lets into a batch fits the size that the hub has announced, so the hub must accept it.</summary>
    private static async Task Sizes()
    {
        await using var producer = Producer();
        var key = new string('ü', 128);
        var keyed = await AddedBy(producer, () => producer.SendAsync(Events("keyed"), new SendEventOptions { PartitionKey = key }));
        Equal(keyed.Single().Event.PartitionKey, key, "a key of 128 characters");

        var trace = new string('s', 100_000);
        var traced = await AddedBy(producer, () => Send(producer, "3", new EventData("traced") { Properties = { ["trace"] = trace } }));
        Equal(traced.Single().Event.Properties["trace"], trace, "a property of 100 kB");

        using var batch = await producer.CreateBatchAsync(new CreateBatchOptions { PartitionId = "3" });
        var doubles = new EventData("") { Properties = { ["a"] = double.MaxValue, ["b"] = double.MaxValue, ["c"] = double.MaxValue, ["d"] = double.MinValue } };
        while (batch.TryAdd(doubles))
        {
            // Fills the batch.
        }
        var full = await AddedBy(producer, () => producer.SendAsync(batch));
        Equal(full.Count, batch.Count, "events of a full batch");
        Equal(full[^1].Event.Properties["d"], double.MinValue, "the last property");
    }

    private static async Task OwnerLevel()
    {
        await using var producer = Producer();
        var from = After(await Last(producer, "0"));
        await Send(producer, "0", Events("owned"));
        PartitionReceiver Owner(string name, long level) => Receiver("0", from, new() { Identifier = name, OwnerLevel = level, RetryOptions = NoRetries });
        await using var first = Owner("reader-a", 1);
        await using var second = Owner("reader-b", 2);
        Equal(Bodies(await Read(first, 1)), ["owned"], "events of the first owner");
        Equal(Bodies(await Read(second, 1)), ["owned"], "events of the second owner");
        var error = await Throws<EventHubsException>("the first owner reads on", async () =>
        {
            // A read that is waiting when its link closes returns nothing. The next read throws.
            await first.ReceiveBatchAsync(1, Patience);
            await first.ReceiveBatchAsync(1, Patience);
        });
        Equal(error.Reason.ToString(), nameof(EventHubsException.FailureReason.ConsumerDisconnected), "reason");
        Contains(error.Message, "reader-a", "the error");
        Contains(error.Message, "reader-b", "the error");
    }

    /// <summary>The well-known connection string of Microsoft's emulator: no TLS, and a key that isn't Base64.</summary>
    private static async Task Emulator()
    {
        const string Policy = "RootManageSharedAccessKey";
        string[] arguments = ["hub", "settings", "set", "policies", $"{Policy}.rights=serviceConnect", $"{Policy}.primaryKey=SAS_KEY_VALUE"];
        await Runner.Call("fleetline", new { arguments });
        var port = (int)(await Runner.Call("info"))!["amqpPlain"]!;
        var text = $"Endpoint=sb://localhost:{port};SharedAccessKeyName={Policy};SharedAccessKey=SAS_KEY_VALUE;UseDevelopmentEmulator=true;EntityPath=localhost";
        await using var producer = Producer(text);
        var last = await Last(producer, "0");
        await Send(producer, "0", Events("plain"));
        await using var receiver = Receiver("0", After(last), connectionString: text);
        Equal(Bodies(await Read(receiver, 1)), ["plain"], "bodies");
    }

    /// <summary>The node of a producer and of its receivers is killed. Every acknowledged event arrives, in order.</summary>
    private static async Task Failover()
    {
        var retries = new EventHubsRetryOptions { Mode = EventHubsRetryMode.Fixed, Delay = TimeSpan.FromSeconds(1), MaximumRetries = 100 };
        await using var producer = new EventHubProducerClient(ConnectionString(), new EventHubProducerClientOptions { RetryOptions = retries });
        var partitions = await producer.GetPartitionIdsAsync();
        var receivers = await Task.WhenAll(partitions.Select(async partition =>
            Receiver(partition, After(await Last(producer, partition)), new() { RetryOptions = retries })));

        async Task SendAndRead(string round)
        {
            var bodies = Enumerable.Range(0, 20).Select(number => $"{round} {number}").ToArray();
            foreach (var receiver in receivers)
            {
                await Send(producer, receiver.PartitionId, Events(bodies));
                List<string> found = [];
                await Until($"the events {round} in partition {receiver.PartitionId}", async () =>
                {
                    found.AddRange(Bodies(await receiver.ReceiveBatchAsync(100, TimeSpan.FromSeconds(1))));
                    return found.Contains(bodies[^1]);
                });
                // The SDK repeats a send whose outcome is unknown.
                Equal(found.Where(body => body.StartsWith(round, StringComparison.Ordinal)).Distinct(), bodies, "bodies");
            }
        }

        await SendAndRead("before");
        await Runner.KillFirstNode();
        await SendAndRead("after");
    }
}
