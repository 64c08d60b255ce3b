/** @type {(context: any, req: any) => void} */
module.exports = function (context, req) {
  context.res.status(201).set('x-mark', '1').json({ name: context.bindingData.name, query: req.query, body: req.body });
};
