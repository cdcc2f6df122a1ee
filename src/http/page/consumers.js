// Shows the answer of /consumers: the busiest users, programs and access keys.

// The token with which the last request was refused. The page asks again only with another one.
let refusedToken;
// The sessions by id. They have the labels of the clients and the names of their keys.
let consumerSessions = new Map();

const consumersView = ({ consumers }) => table(consumers, "No mount or gateway is busy.", [
  ["user", "text", (c) => (c.uid !== null ? `uid ${c.uid}` : c.access_key !== null ? `s3 ${c.access_key}` : c.kind)],
  ["program", "text", (c) => c.program || UNKNOWN],
  ["machine", "text", (c) => c.host],
  ["key", "text", (c) => consumerSessions.get(c.client)?.key || c.key_serial || UNKNOWN],
  ["client", "text", (c) => consumerSessions.get(c.client)?.name || UNKNOWN],
  ["session", "n", (c) => String(c.client)],
  ["calls/s", "n", (c) => number(c.calls)],
  ["reads", "n", (c) => speed(c.read_bytes)],
  ["writes", "n", (c) => speed(c.write_bytes)],
]);

async function refreshConsumers() {
  const shownToken = token;
  if (shownToken === refusedToken) return;
  try {
    const answer = await askWithLogin("/consumers");
    if (answer.consumers.some((c) => !consumerSessions.has(c.client))) {
      const listed = await askWithLogin("/clients").catch(() => null);
      if (listed) consumerSessions = new Map(listed.clients.map((c) => [c.id, c]));
    }
    update($("consumers"), consumersView(answer));
  } catch (error) {
    const login = loginView(error, () => (refusedToken = undefined));
    if (!login) return update($("consumers"), failure(error));
    refusedToken = shownToken;
    // Without any token, the list of sessions shows the form.
    $("consumers").replaceChildren(...(shownToken ? login : [remark("Log in below with an admin's token.")]));
  }
}
