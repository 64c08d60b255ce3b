using System.Security.Claims;
using Microsoft.AspNetCore.SignalR;

namespace Sample;

public class Chat : Hub
{
    public override Task OnConnectedAsync() => Clients.Caller.SendAsync("welcome", Context.ConnectionId);

    public override Task OnDisconnectedAsync(Exception? exception) => Clients.All.SendAsync("left", Context.ConnectionId, exception?.Message);

    public object Who() => new
    {
        user = Context.UserIdentifier,
        roles = Context.User?.FindAll(ClaimTypes.Role).Select(claim => claim.Value),
        path = Context.GetHttpContext()?.Request.Path.Value,
        query = Context.GetHttpContext()?.Request.QueryString.Value,
        address = Context.GetHttpContext()?.Connection.RemoteIpAddress?.ToString(),
    };

    public string Echo(string text) => text;

    public Task ToAll(string text) => Clients.All.SendAsync("message", text);

    public Task ToOthers(string text) => Clients.Others.SendAsync("message", text);

    public Task ToClients(string[] ids, string text) => Clients.Clients(ids).SendAsync("message", text);

    public Task ToUser(string user, string text) => Clients.User(user).SendAsync("message", text);

    public Task ToUsers(string[] users, string text) => Clients.Users(users).SendAsync("message", text);

    public Task ToGroup(string group, string text) => Clients.Group(group).SendAsync("message", text);

    public Task ToGroups(string[] groups, string text) => Clients.Groups(groups).SendAsync("message", text);

    public Task ToOthersInGroup(string group, string text) => Clients.OthersInGroup(group).SendAsync("message", text);

    public Task Join(string group) => Groups.AddToGroupAsync(Context.ConnectionId, group);

    public Task Leave(string group) => Groups.RemoveFromGroupAsync(Context.ConnectionId, group);

    public void Kick() => Context.Abort();
}
