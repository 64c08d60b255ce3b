using Azure.Storage.Blobs;
using Azure.Storage.Queues.Models;
using Microsoft.Azure.Functions.Worker;
using Microsoft.Azure.Functions.Worker.Http;

namespace Sample;

public record Row(string PartitionKey, string RowKey, string Text);

public class Storage
{
    [Function("Job")]
    [TableOutput("jobs")]
    public Row Job([QueueTrigger("jobs")] string text, string id, int dequeueCount) => new("jobs", id, $"{text} ({dequeueCount})");

    [Function("JobRow")]
    public string? JobRow(
        [HttpTrigger(AuthorizationLevel.Anonymous, "get", Route = "jobs/{id}")] HttpRequestData request,
        [TableInput("jobs", "jobs", "{id}")] Row? row) => row?.Text;

    [Function("Note")]
    [BlobOutput("notes/{rand-guid}.txt")]
    public string Note([QueueTrigger("notes")] QueueMessage message) => $"{message.Body} ({message.DequeueCount})";

    [Function("Read")]
    public string Read(
        [HttpTrigger(AuthorizationLevel.Anonymous, "get", Route = "uploads/{name}")] HttpRequestData request,
        [BlobInput("uploads/{name}")] Stream stream,
        [BlobInput("uploads/{name}")] BlobClient client) => $"{client.Name}: {new StreamReader(stream).ReadToEnd()}";

    [Function("Upload")]
    [QueueOutput("jobs")]
    public string Upload([BlobTrigger("uploads/{name}")] string content, string name) => $"{name}: {content}";
}
