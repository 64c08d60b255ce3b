import { AzureFunction, Context, HttpRequest } from '@azure/functions';

const echo: AzureFunction = async function (context: Context, req: HttpRequest): Promise<void> {
  const { id, unit, level } = context.bindingData;
  context.res = {
    body: { id, unit, level, body: req.body, rawBody: req.rawBody },
    cookies: [{ name: 'seen', value: 'yes', sameSite: 'Lax' }],
  };
};

export default echo;
