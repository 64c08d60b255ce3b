/** @type {(context: any, req: object, info: object) => void} */
module.exports = function (context, req, info) {
  context.res = { body: info };
  context.done();
};
