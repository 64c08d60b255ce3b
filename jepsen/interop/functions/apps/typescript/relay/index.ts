// Answers a message with a direct method, through the service SDK.
import { Context } from '@azure/functions';
import { Client } from 'azure-iothub';

const client = Client.fromConnectionString(process.env.SERVICE!);

export default async function (context: Context, messages: string[]): Promise<void> {
  for (const [at, message] of messages.entries()) {
    const device: string = context.bindingData.systemPropertiesArray[at]['iothub-connection-device-id'] ?? '';
    if (device.startsWith(process.env.DEVICES!)) {
      await client.invokeDeviceMethod(device, { methodName: 'relay', payload: JSON.parse(message) });
    }
  }
}
