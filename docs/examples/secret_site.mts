// A site for one-time secrets, with a status page for the sender. In a project that has the
// package stele-client (docs/javascript.md):
//
//     npm install --save-dev typescript @types/node
//     npx tsc --strict --module nodenext --types node secret_site.mts
//     node secret_site.mjs
//
// It reads the variables PORT, STELE_URL, STELE_TOKEN and STELE_HOME.

import { createHash, randomBytes } from "node:crypto";
import { createServer, type IncomingMessage } from "node:http";
import type { AddressInfo } from "node:net";
import { Stele, SteleError, type ErrorCode } from "stele-client";

const { PORT = "3000", STELE_URL = "http://127.0.0.1:8080", STELE_HOME: home = "a" } = process.env;
const store = new Stele(STELE_URL, { token: process.env.STELE_TOKEN });

const DAY_S = 86_400;
const TTL_SECONDS_MAX = 7 * DAY_S;
// Less than the 30 days for which a tombstone is kept, so that a read secret never looks expired.
const STATUS_TTL_SECONDS = 29 * DAY_S;
const FORM_BYTES_MAX = 16_384;
const QUORUM = { consistency: "quorum", sloppy: false } as const;

type State = "waiting" | "read" | "withdrawn" | "expired" | "unknown";
type Page = { status: number; body: string; location?: string };

// The reader's token is derived from the sender's, so a reader cannot open the status page.
const hash = (text: string) => createHash("sha256").update(text).digest("hex");
const readerToken = (sender: string) => hash(`reader ${sender}`);
const secretKey = (reader: string) => ({ key: `secret/${hash(reader)}` });
const statusKey = (sender: string) => ({ key: `status/${hash(sender)}` });

function hasCode(error: unknown, ...codes: ErrorCode[]): error is SteleError {
  return error instanceof SteleError && codes.includes(error.code);
}

async function share(secret: string, ttlSeconds: number): Promise<string> {
  const sender = randomBytes(32).toString("hex");
  const name = secretKey(readerToken(sender));
  const { delete_at } = await store.create(secret, { ...name, ttlSeconds, home });
  await store.create(`${delete_at}`, { ...statusKey(sender), ttlSeconds: STATUS_TTL_SECONDS });
  return sender;
}

// This is certain only in the secret's home. Another region may not have received a take yet.
async function stateOf(sender: string): Promise<{ state: State; at?: string | null | undefined }> {
  const expiresAt = (await store.get(statusKey(sender))).content;
  try {
    await store.head(secretKey(readerToken(sender)), QUORUM);
    return { state: "waiting", at: expiresAt };
  } catch (error) {
    if (!hasCode(error, "deleted", "not-found")) throw error;
    if (error.code === "not-found") {
      // Only an expiry leaves no tombstone.
      const hasExpired = Date.parse(expiresAt) <= Date.now();
      return hasExpired ? { state: "expired", at: expiresAt } : { state: "unknown" };
    }
    const states = {
      taken: "read",
      deleted: "withdrawn",
      erased: "withdrawn",
      expired: "expired",
      unknown: "unknown",
    } as const;
    return { state: states[error.endedBy ?? "unknown"], at: error.endedAt };
  }
}

async function withdraw(sender: string): Promise<void> {
  try {
    await store.delete(secretKey(readerToken(sender)), { ...QUORUM, erase: true, ifMatch: "*" });
  } catch (error) {
    if (!hasCode(error, "precondition-failed")) throw error;
  }
}

const EXPLANATIONS: Record<State, string> = {
  waiting: "Nobody has read the secret yet.",
  read: "Somebody has revealed the secret, or has destroyed it in the attempt.",
  withdrawn: "The secret was withdrawn before anybody read it.",
  expired: "The secret has expired, and nobody has read it.",
  unknown: "It is not known whether somebody has read the secret.",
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
const showStatus = (sender: string): Page => ({ status: 303, body: "", location: `/status/${sender}` });

async function statusPage(sender: string): Promise<Page> {
  const { state, at } = await stateOf(sender);
  const isWaiting = state === "waiting";
  // Behind a proxy, only the browser knows the site's address.
  const link = `<p>Send this link to the reader, and keep the address of this page for yourself.</p>
    <pre><a id="reader" href="/secret/${readerToken(sender)}">the reader's link</a></pre>
    <script>reader.textContent = reader.href</script>`;
  const time = at && `<time>${new Date(at).toUTCString()}</time>`;
  const body = `<h2>Status: <span id="state">${state}</span></h2><p>${EXPLANATIONS[state]}</p>
    ${time ? `<p>${isWaiting ? "It expires on" : "That was on"} ${time}.</p>` : ""}
    ${isWaiting ? link + button("Withdraw") : ""}`;
  return { status: 200, body };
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
  return showStatus(await share(secret, ttlSeconds));
}

async function route(request: IncomingMessage): Promise<Page> {
  const isPost = request.method === "POST";
  // Mail and chat programs add parameters to links.
  const [path = ""] = (request.url ?? "").split("?");
  if (path === "/") return isPost ? submit(request) : { status: 200, body: SHARE_FORM };
  const [, kind, token] = /^\/(status|secret)\/([0-9a-f]{64})\/?$/.exec(path) ?? [];
  if (!token) return message(404, "There is no such page.");
  if (kind === "status") {
    if (!isPost) return statusPage(token);
    await withdraw(token);
    return showStatus(token);
  }
  // Link previews send GET, so only a POST reveals the secret.
  if (!isPost) {
    return { status: 200, body: `<p>You can see this secret only once.</p>${button("Reveal")}` };
  }
  const { content } = await store.take(secretKey(token));
  const advice = "<p>Copy the secret before you leave this page. It cannot be shown again.</p>";
  return { status: 200, body: `${advice}<pre id="secret">\n${escapeHtml(content)}</pre>` };
}

function errorPage(error: unknown): Page {
  const wasOwnTake = hasCode(error, "deleted") && error.outcome === "applied";
  if (wasOwnTake || hasCode(error, "take-outcome-unknown")) {
    return message(504, "The secret may be lost. Ask for a new one.");
  }
  if (hasCode(error, "deleted", "not-found")) return message(410, "This link is no longer valid.");
  if (hasCode(error, "content-too-large")) return message(413, "The secret is too long.");
  console.error(error);
  return message(503, "The service is unavailable. Try again later.");
}

const server = createServer(async (request, response) => {
  const { status, body, location } = await route(request).catch(errorPage);
  response.writeHead(status, {
    "Content-Type": "text/html; charset=utf-8",
    "Cache-Control": "no-store",
    "Referrer-Policy": "no-referrer",
    ...(location && { Location: location }),
  });
  const footer = body === SHARE_FORM ? "" : `<footer><a href="/">Share a new secret</a></footer>`;
  response.end(`<!doctype html><html lang="en"><meta name="viewport" content="width=device-width">
    <title>One-time secret</title><style>${STYLE}</style><h1>One-time secret</h1>
    ${body}${footer}${SUBMIT_ONCE}`);
});
server.listen(Number(PORT), "127.0.0.1", () => {
  console.log(`http://127.0.0.1:${(server.address() as AddressInfo).port}`);
});
