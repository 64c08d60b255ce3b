/** @type {(context: any, change: object) => Promise<object>} */
exports.onChange = async (context, change) => ({ pages: { target: 'changed', arguments: [change] } });
