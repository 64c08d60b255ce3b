/** @type {(context: any, call: any) => Promise<number>} */
module.exports = async (context, call) => context.bindingData.a + call.Arguments[1];
