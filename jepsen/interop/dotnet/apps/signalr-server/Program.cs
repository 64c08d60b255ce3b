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
app.MapGet("/ask/{id}", (string id, IHubContext<Chat> hub, CancellationToken cancel) =>
    hub.Clients.Client(id).InvokeAsync<string>("question", "why", cancel));

app.Run();
