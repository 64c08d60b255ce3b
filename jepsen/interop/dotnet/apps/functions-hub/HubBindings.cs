using Microsoft.Azure.Functions.Worker.Extensions.Abstractions;

namespace Sample;

// Fleetline's own bindings. Copy this file into an app to use them.

public sealed class TwinTriggerAttribute : TriggerBindingAttribute;

public sealed class TwinInputAttribute : InputBindingAttribute
{
    public string? DeviceId { get; set; }
}

public sealed class TwinOutputAttribute : OutputBindingAttribute;

public sealed class CommandOutputAttribute : OutputBindingAttribute
{
    public string? DeviceId { get; set; }
}

public sealed class MqttOutputAttribute(string topic) : OutputBindingAttribute
{
    public string Topic => topic;
}
