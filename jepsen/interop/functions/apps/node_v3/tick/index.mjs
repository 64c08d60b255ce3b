/** @type {(context: any, timer: any) => Promise<object>} */
export default async (context, timer) => ({ target: 'tick', arguments: [timer.scheduleStatus.next] });
