/** @type {(context: any, event: any) => Promise<object>} */
exports.run = async function (context, event) {
  return { target: this.target, arguments: [event.eventType, event.data] };
};
exports.target = 'lifecycle';
