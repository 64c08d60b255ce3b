// Lists the cases (`--list`), or runs the case with the given name. harness/interpreters.py starts one process per case.
using Cases;

Case[] cases = [.. EventHubsCases.All(), .. SignalRCases.All(), .. MqttCases.All(), .. ManualCases.All()];
if (args is ["--list"])
{
    foreach (var listed in cases)
    {
        Console.WriteLine($"{listed.Name} {listed.Kind}");
    }
    return 0;
}

if (args is ["--signalr-clients"])
{
    await RemoteClients.Serve();
    return 0;
}

try
{
    await cases.Single(known => known.Name == args[0]).Run();
    return 0;
}
catch (Exception error)
{
    Console.WriteLine(error);
    Console.WriteLine($"REASON {error.GetType().Name}: {error.Message.ReplaceLineEndings(" ")}");
    return 1;
}
