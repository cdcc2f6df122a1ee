// Shows the answer of /consumers: the busiest users, programs and access keys.

// The token with which the last request was refused. The page asks again only with another one.
let refusedToken;

const consumersView = ({ consumers }) => table(consumers, "No mount or gateway is busy.", [
  ["user", "text", (c) => (c.uid !== null ? `uid ${c.uid}` : c.access_key !== null ? `s3 ${c.access_key}` : c.kind)],
  ["program", "text", (c) => c.program ?? UNKNOWN],
  ["machine", "text", (c) => c.host],
  ["session", "n", (c) => String(c.client)],
  ["calls/s", "n", (c) => number(c.calls)],
  ["reads", "n", (c) => speed(c.read_bytes)],
  ["writes", "n", (c) => speed(c.write_bytes)],
]);

async function refreshConsumers() {
  const shownToken = token;
  if (shownToken === refusedToken) return;
  try {
    update($("consumers"), consumersView(await askWithLogin("/consumers")));
  } catch (error) {
    const login = loginView(error, () => (refusedToken = undefined));
    if (!login) return update($("consumers"), failure(error));
    refusedToken = shownToken;
    // Without any token, the list of sessions shows the form.
    $("consumers").replaceChildren(...(shownToken ? login : [remark("Log in below with an admin's token.")]));
  }
}
