// Uses every binding for storage, Cosmos DB and Event Grid. `../../bindings.js` has the cases.
'use strict';

const { app, input, output } = require('@azure/functions');

const cosmos = { connection: 'Cosmos', databaseName: 'plant', containerName: 'read ings' };

app.storageBlob('Upload', {
  path: 'uploads/{name}',
  return: output.storageQueue({ queueName: 'jobs' }),
  handler: (content, context) => `${context.triggerMetadata.name}: ${content}`,
});

app.storageQueue('Job', {
  queueName: 'jobs',
  return: output.table({ tableName: 'jobs', partitionKey: 'jobs', rowKey: '{id}' }),
  handler: (text, context) => {
    if (text === 'bad') throw new Error('a bad job');
    return { Text: `${text} (${context.triggerMetadata.dequeueCount})` };
  },
});

app.storageQueue('Note', {
  queueName: 'notes',
  return: output.storageBlob({ path: 'notes/{rand-guid}.txt' }),
  handler: (text, context) => `${text} (${context.triggerMetadata.dequeueCount})`,
});

app.eventGrid('Grid', {
  return: output.eventGrid({ topicEndpointUri: 'TopicUri', topicKeySetting: 'TopicKey' }),
  handler: (event) => ({ ...event, eventType: 'Sample.Seen' }),
});

app.eventHub('Archive', {
  eventHubName: 'messages/events',
  cardinality: 'one',
  return: output.table({ tableName: 'archive', partitionKey: '{deviceId}' }),
  handler: (message) => message.rows,
});

/**
 * Adds an HTTP function that returns the value of an input.
 * @param {string} name
 * @param {string} route
 * @param {object} binding
 * @param {(value: any, params: Record<string, string>) => string} format
 */
function reader(name, route, binding, format = (value) => JSON.stringify(value ?? null)) {
  app.get(name, {
    route,
    extraInputs: [binding],
    handler: (request, context) => ({ body: format(context.extraInputs.get(binding), request.params) }),
  });
}

/**
 * Adds an HTTP function that passes its request's JSON to an output.
 * @param {string} name
 * @param {object} binding
 */
function writer(name, binding) {
  app.post(name, {
    extraOutputs: [binding],
    handler: async (request, context) => {
      context.extraOutputs.set(binding, await request.json());
      return { status: 200 };
    },
  });
}

const job = input.table({ tableName: 'jobs', partitionKey: 'jobs', rowKey: '{id}' });
const rows = input.table({ tableName: 'rows', partitionKey: 'p', filter: "Owner eq '{owner}' and N ge {n}" });
reader('JobRow', 'jobs/{id}', job, (row) => row.Text);
reader('Read', 'uploads/{name}', input.storageBlob({ path: 'uploads/{name}' }), (text, { name }) => `${name}: ${text}`);
reader('Rows', 'rows', rows);
reader('Document', 'document', input.cosmosDB({ ...cosmos, id: '{id}', partitionKey: '{site}' }));
reader('Documents', 'documents', input.cosmosDB({ ...cosmos, sqlQuery: 'SELECT * FROM c WHERE c.site = {site}' }));
writer('save-rows', output.table({ tableName: 'rows', partitionKey: 'p', rowKey: '{rand-guid}' }));
writer('save-blob', output.storageBlob({ path: 'files/public/{query.name}' }));
writer('save-documents', output.cosmosDB({ ...cosmos, createIfNotExists: true, partitionKey: '/site' }));
