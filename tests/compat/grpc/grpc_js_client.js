// Calls the echo service with @grpc/grpc-js and prints one line of JSON with the result of each step.
// Usage: node grpc_js_client.js <target>. @grpc/grpc-js must be resolvable from the working directory.
const grpc = require(require.resolve('@grpc/grpc-js', {paths: [process.cwd()]}));
const identity = (bytes) => bytes;
const method = (name, requestStream, responseStream) => ({
  path: '/test.Echo/' + name, requestStream, responseStream,
  requestSerialize: identity, requestDeserialize: identity, responseSerialize: identity, responseDeserialize: identity,
});
const Client = grpc.makeGenericClientConstructor({
  Echo: method('Echo', false, false), Fail: method('Fail', false, false), Keep: method('Keep', false, false),
  Missing: method('Missing', false, false), Join: method('Join', true, false),
  Repeat: method('Repeat', false, true), Bidi: method('Bidi', true, true),
}, 'test.Echo');
const client = new Client(process.argv[2], grpc.credentials.createInsecure());
const report = (step, result) => console.log(JSON.stringify([step, result]));
const unary = (name, message, options = {}) => new Promise((resolve) =>
  client[name](message, new grpc.Metadata(), options, (error, response) =>
    resolve(error ? [error.code, error.details] : response.toString())));
const stream = (call) => new Promise((resolve) => {
  const messages = [];
  call.on('data', (message) => messages.push(message.toString()));
  call.on('status', (status) => resolve([...messages, status.code]));
  call.on('error', () => {});
});

async function main() {
  report('unary', await unary('Echo', Buffer.from('hello')));
  const large = Buffer.alloc(1 << 20, 'x');
  report('large', (await unary('Echo', large)).length);
  report('error', await unary('Fail', Buffer.from('5 schön 100 %')));
  report('missing', await unary('Missing', Buffer.alloc(0)));
  report('deadline', (await unary('Keep', Buffer.alloc(0), {deadline: Date.now() + 100}))[0]);
  report('server stream', await stream(client.Repeat(Buffer.from('3 x'))));
  const bidi = client.Bidi();
  const conversation = stream(bidi);
  for (const word of ['one', 'two']) bidi.write(Buffer.from(word));
  bidi.end();
  report('bidi', await conversation);
  const failing = client.Bidi();
  const failure = stream(failing);
  failing.write(Buffer.from('fail'));
  report('bidi error', await failure);
  report('client stream', await new Promise((resolve) => {
    const call = client.Join((error, response) => resolve(error ? error.code : response.toString()));
    for (const word of ['one', 'two']) call.write(Buffer.from(word));
    call.end();
  }));
  const responses = await Promise.all([...Array(1000).keys()].map((n) => unary('Echo', Buffer.from(String(n)))));
  report('many', responses.every((response, n) => response === String(n)));
  client.close();
}
main();
