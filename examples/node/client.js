// Choose one of two recipes, and report that the reader cooked it.
const grpc = require("@grpc/grpc-js");
const { loadSync } = require("@grpc/proto-loader");

const [serveAt = "127.0.0.1:8500", eventsAt = "127.0.0.1:8600"] = process.argv.slice(2);
const options = { includeDirs: [`${__dirname}/../../proto`], keepCase: true, defaults: true };
const protos = loadSync(["serving/predict.proto", "worker/events.proto"], options);
const api = grpc.loadPackageDefinition(protos).trilith;
const predict = new api.serving.v1.Predict(serveAt, grpc.credentials.createInsecure());
const events = new api.events.v1.Events(eventsAt, grpc.credentials.createInsecure());
const limits = { deadline: Date.now() + 60_000 };

const recipes = ["r12", "r14"];
const request = {
  context: { reader: { string: "kai" }, device: { string: "phone" } },
  candidates: recipes.map((id) => ({ features: { recipe: { string: id }, minutes: { int: 30 } } })),
  places: 1,
};
predict.Predict(request, limits, (error, response) => {
  if (error) throw error;
  const item = recipes[response.choices[0].candidate];
  console.log(item, response.probabilities);
  const action = JSON.stringify({ request_id: response.request_id, item, action: "cooked" });
  events.Append({ stream: "actions", json_lines: Buffer.from(action) }, limits, (error) => {
    if (error) throw error;
  });
});
