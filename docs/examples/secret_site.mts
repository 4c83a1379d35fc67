// A site for one-time secrets, with a status page for the sender. In a project that has the
// package stele-client (docs/clients.md):
//
//     npm install --save-dev typescript @types/node
//     npx tsc --strict --module nodenext --types node secret_site.mts
//     node secret_site.mjs
//
// It reads the variables PORT, STELE_URL and STELE_TOKEN. The token needs the scopes create and
// take. A reader's link has the secret's ticket, so the site's proxy must not log paths.

import { createServer, type IncomingMessage } from "node:http";
import type { AddressInfo } from "node:net";
import { Stele, SteleError, type ErrorCode, type SecretStatus } from "stele-client";

const { PORT = "3000", STELE_URL = "http://127.0.0.1:8080" } = process.env;
const { secrets } = new Stele(STELE_URL, { token: process.env.STELE_TOKEN });

const purpose = "share";
const DAY_S = 86_400;
const TTL_SECONDS_MAX = 7 * DAY_S;
const FORM_BYTES_MAX = 16_384;

type Page = { status: number; body: string };

const EXPLANATIONS: Record<SecretStatus, string> = {
  waiting: "Nobody has read the secret yet.",
  taken: "Somebody has revealed the secret, or has destroyed it in the attempt.",
  withdrawn: "The secret was withdrawn before anybody read it.",
  expired: "The secret has expired, and nobody has read it.",
  unknown: "The secret is gone, and it is not known whether somebody has read it.",
};
// A browser abandons a form's response when the form is sent again, so a double click would take a
// secret and show only the second response. The script prevents that. Without scripts, each
// response gets its own tab.
const FORM = `<form method="post" target="_blank">`;
const SUBMIT_ONCE = `<script>for (const form of document.forms) {
  const button = form.querySelector("button");
  form.target = "";
  form.addEventListener("submit", () => { button.disabled = true; });
  addEventListener("pageshow", () => { button.disabled = false; });
}</script>`;
const SHARE_FORM = `${FORM}
  <label>Secret <textarea name="secret" rows="4" required></textarea></label>
  <label>Expires after (seconds)
    <input name="ttl" type="number" min="1" max="${TTL_SECONDS_MAX}" value="${DAY_S}" required></label>
  <button>Share</button></form>`;
const STYLE = `body { font: 1rem/1.5 system-ui; max-width: 36rem; margin: 3rem auto; padding: 0 1rem }
  label, textarea, input { display: block; width: 100%; box-sizing: border-box; margin-bottom: 1rem }
  textarea, input, button { font: inherit; padding: 0.4rem 0.8rem } footer { margin-top: 2rem }
  pre { white-space: pre-wrap; overflow-wrap: anywhere; background: #f2f2f2; padding: 0.8rem }`;

const escapeHtml = (text: string) => text.replace(/[&<>"]/g, (sign) => `&#${sign.charCodeAt(0)};`);
const button = (label: string) => `${FORM}<button>${label}</button></form>`;
const message = (status: number, text: string): Page => ({ status, body: `<p>${text}</p>` });
// Behind a proxy, only the browser knows the site's address.
const link = (id: string, path: string) => `<pre><a id="${id}" href="${path}">${path}</a></pre>
  <script>${id}.textContent = ${id}.href</script>`;

/** Show a secret's status, and offer an action only while the secret is waiting. */
function statusPage(state: SecretStatus, action: string): Page {
  const body = `<h2>Status: <span id="state">${state}</span></h2><p>${EXPLANATIONS[state]}</p>`;
  return { status: 200, body: state === "waiting" ? body + action : body };
}

async function submit(request: IncomingMessage): Promise<Page> {
  if (!(Number(request.headers["content-length"]) <= FORM_BYTES_MAX)) {
    return message(413, "The secret is too long.");
  }
  const form = new URLSearchParams(Buffer.concat(await request.toArray()).toString());
  const [secret, ttlSeconds] = [form.get("secret"), Number(form.get("ttl"))];
  if (!secret || !Number.isInteger(ttlSeconds) || ttlSeconds < 1 || ttlSeconds > TTL_SECONDS_MAX) {
    return message(400, `Enter a secret, and from 1 to ${TTL_SECONDS_MAX} seconds.`);
  }
  const { ticket, handle, expires_at } = await secrets.create(secret, { purpose, ttlSeconds });
  const body = `<p>Send this link to the reader. It works once, until
    <time>${new Date(expires_at).toUTCString()}</time>.</p>${link("reader", `/secret/${ticket}`)}
    <p>Keep this link to see the status, or to withdraw the secret.</p>
    ${link("sender", `/status/${handle}`)}<p>Neither link can be shown again.</p>`;
  return { status: 200, body };
}

async function route(request: IncomingMessage): Promise<Page> {
  const isPost = request.method === "POST";
  // Mail and chat programs add parameters to links.
  const [path = ""] = (request.url ?? "").split("?");
  if (path === "/") return isPost ? submit(request) : { status: 200, body: SHARE_FORM };
  const [, kind, name] = /^\/(status|secret)\/(\w+)\/?$/.exec(path) ?? [];
  if (!name) return message(404, "There is no such page.");
  if (kind === "status") {
    if (isPost) await secrets.withdraw(name);
    return statusPage(await secrets.status(name), button("Withdraw"));
  }
  // Link previews send GET, so only a POST reveals the secret.
  if (!isPost) {
    const offer = `<p>You can see it only once.</p>${button("Reveal")}`;
    return statusPage(await secrets.status(name, { purpose }), offer);
  }
  const { content } = await secrets.take(name, { purpose });
  const advice = "<p>Copy the secret before you leave this page. It cannot be shown again.</p>";
  return { status: 200, body: `${advice}<pre id="secret">\n${escapeHtml(content)}</pre>` };
}

function errorPage(error: unknown): Page {
  const has = (...codes: ErrorCode[]) => error instanceof SteleError && codes.includes(error.code);
  if (has("take-outcome-unknown")) return message(504, "The secret may be lost. Ask for another.");
  if (has("deleted", "ticket-expired")) return message(410, "This link is no longer valid.");
  if (has("invalid-ticket")) return message(404, "This link is wrong. Copy it again, completely.");
  if (has("content-too-large")) return message(413, "The secret is too long.");
  console.error(error);
  return message(503, "The service is unavailable. Try again later.");
}

const server = createServer(async (request, response) => {
  const { status, body } = await route(request).catch(errorPage);
  response.writeHead(status, {
    "Content-Type": "text/html; charset=utf-8",
    "Cache-Control": "no-store",
    "Referrer-Policy": "no-referrer",
  });
  const footer = body === SHARE_FORM ? "" : `<footer><a href="/">Share a new secret</a></footer>`;
  response.end(`<!doctype html><html lang="en"><meta name="viewport" content="width=device-width">
    <title>One-time secret</title><style>${STYLE}</style><h1>One-time secret</h1>
    ${body}${footer}${SUBMIT_ONCE}`);
});
server.listen(Number(PORT), "127.0.0.1", () => {
  console.log(`http://127.0.0.1:${(server.address() as AddressInfo).port}`);
});
