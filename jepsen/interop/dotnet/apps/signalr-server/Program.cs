using System.Security.Claims;
using Microsoft.AspNetCore.SignalR;
using Sample;

var builder = WebApplication.CreateBuilder(args);

// The connection string and other options come from the configuration section Azure:SignalR.
builder.Services.AddSignalR().AddMessagePackProtocol().AddAzureSignalR(options =>
{
    // Stands in for a login: ?user=NAME.
    options.ClaimsProvider = context => (string?)context.Request.Query["user"] is { } user
        ? [new(ClaimTypes.NameIdentifier, user), new(ClaimTypes.Role, "reader"), new(ClaimTypes.Role, "writer")]
        : [];
});

var app = builder.Build();
app.MapHub<Chat>("/chat");

// A client result, asked for by a server that need not carry the client.
app.MapGet("/ask/{id}", async (string id, IHubContext<Chat> hub, CancellationToken cancel) =>
{
    // The SDK registers a call after sending it, and drops a result that arrives in between.
    // So the client holds its result until it gets "proceed".
    var result = hub.Clients.Client(id).InvokeAsync<string>("question", "why", cancel);
    await hub.Clients.Client(id).SendAsync("proceed", cancel);
    return await result;
});

app.Run();
