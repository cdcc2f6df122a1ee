// The login that is needed to see names of files. The token stays in this tab, and is sent only to the server
// that sent the page.

// Error codes of the server.
const NEEDS_TLS = 2909;
const NEEDS_LOGIN = 2910;

let token = null;

// Calls `use` with the tab's storage, unless the browser forbids storage. Without storage, the token lasts
// only until the page is loaded again.
function withStorage(use) {
  try {
    use(sessionStorage);
  } catch (error) {
    if (!(error instanceof DOMException)) throw error;
  }
}
withStorage((storage) => (token = storage.getItem("token")));

function askWithLogin(target) {
  return token ? ask(target, home, REPORT_PATIENCE, { Authorization: `Bearer ${token}` }) : ask(target);
}

// The elements that help the user to resolve `error`; none if the error is not about the login.
function loginView(error, again) {
  if (error.code === NEEDS_TLS) {
    const advice = "Your browser trusts the server once it has `authority.crt` from the directory of the keys.";
    return [notice("ok", error.message, advice), el("p", "", link("Open this page over TLS", location.href.replace("http:", "https:")))];
  }
  if (error.code !== NEEDS_LOGIN) return null;
  const field = Object.assign(el("input", ""), { type: "password", placeholder: "Token", ariaLabel: "Token", autocomplete: "off" });
  const form = el("form", "", field, " ", el("button", "", "Log in"));
  form.onsubmit = (event) => {
    event.preventDefault();
    // Keep only word characters: a token that was copied from a terminal may contain line breaks.
    token = field.value.replace(/\W/g, "");
    withStorage((storage) => storage.setItem("token", token));
    again();
  };
  return [notice(token ? "warn" : "ok", error.message, "Run `pohmelfs keys login`, and paste the token that it prints."), form];
}
