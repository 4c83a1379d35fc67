// Shows what the server sends, and sends requests for documents. The server has escaped all HTML.
"use strict";

const element = (id) => document.getElementById(id);

// The server sends each section that has changed, and the page replaces it.

const feed = element("feed");
let heardMs = Date.now();

function tellFeed(text, isLost) {
  feed.textContent = text;
  feed.classList.toggle("lost", isLost);
  document.body.classList.toggle("stale", isLost);
}

function follow() {
  const source = new EventSource("/ui/live");
  source.onmessage = (message) => {
    for (const [id, html] of Object.entries(JSON.parse(message.data))) {
      const section = element(id);
      // If a link in the section had the focus, the new link gets it back.
      const focused = section.contains(document.activeElement) && document.activeElement.href;
      section.innerHTML = html;
      if (focused) {
        [...section.querySelectorAll("a")].find((link) => link.href === focused)?.focus();
      }
    }
    heardMs = Date.now();
    tellFeed(`updated ${new Date().toTimeString().slice(0, 8)} from ${feed.dataset.by}`, false);
  };
  source.onerror = async () => {
    if (!feed.classList.contains("lost")) {
      tellFeed(`disconnected: ${feed.dataset.by} does not respond; retrying`, true);
    }
    if (source.readyState !== EventSource.CLOSED) return;
    const answer = await fetch("/ui/glance", { method: "HEAD" }).catch(() => null);
    // The session has ended, and this path leads to the sign-in page.
    if (answer?.status === 401) location.assign("/ui");
    else setTimeout(follow, 2000);
  };
}

// If the node of this page stops answering, the browser moves on to the console of another node.
// That is another origin, so this page can't read its answers, only see whether there is one.

const LOST_MS = 5000;
const ANSWERS_WITHIN_MS = 1500;
let lookedMs = Date.now();
let isLooking = false;

async function answers(link) {
  try {
    const signal = AbortSignal.timeout(ANSWERS_WITHIN_MS);
    await fetch(new URL("/livez", link.href), { mode: "no-cors", signal });
    return true;
  } catch {
    return false;
  }
}

async function goOnElsewhere() {
  const links = [...document.querySelectorAll("#nodes .node a")];
  // In a large cluster the page may connect to some nodes only.
  const others = links.filter(
    (link) => "refuge" in link.dataset && link.textContent !== feed.dataset.by,
  );
  const own = links.find((link) => link.textContent === feed.dataset.by);
  const found = await Promise.all(others.map(answers));
  const next = others.find((_, at) => found[at]);
  if (Date.now() - heardMs < LOST_MS) return;
  if (!next) {
    tellFeed("disconnected: no node responds; retrying", true);
    return;
  }
  const there = new URL(next.href);
  there.searchParams.set("cluster", document.documentElement.dataset.cluster);
  // The page stays if somebody has typed something, which would be lost. It also stays if its port is
  // not the node's: then it came through a tunnel, and the links may lead to other machines.
  const isTyped = ["content", "file", "document"].some((id) => element(id).value);
  if (!isTyped && own?.port === location.port) {
    location.assign(there);
  } else if (feed.querySelector("a")?.href !== there.href) {
    tellFeed(`disconnected: ${feed.dataset.by} does not respond; `, true);
    const link = document.createElement("a");
    link.href = there;
    link.textContent = `switch to ${next.textContent}`;
    feed.append(link);
  }
}

setInterval(async () => {
  const nowMs = Date.now();
  // If this timer is late, the page itself was suspended, and the node may well be up.
  if (nowMs - lookedMs > LOST_MS / 2) heardMs = nowMs;
  lookedMs = nowMs;
  if (nowMs - heardMs < LOST_MS || isLooking) return;
  isLooking = true;
  await goOnElsewhere();
  isLooking = false;
}, 1000);

// Requests for documents.

function say(text, failed = false) {
  element("answer").textContent = text;
  element("answer").classList.toggle("failed", failed);
}

// Shows an element, and scrolls to it if it is outside the screen.
function reveal(id, shown) {
  element(id).hidden = !shown;
  if (shown) element(id).scrollIntoView({ block: "nearest" });
}

function show(body) {
  element("body").textContent = body;
  reveal("body", body);
}

let calls = 0;

// What is shown belongs to the latest click. The answer to an earlier one never comes back from here,
// though the request is carried out.
async function call(method, path, body) {
  const number = ++calls;
  const answer = await send(method, path, body);
  return number === calls ? answer : new Promise(() => {});
}

async function send(method, path, body) {
  show("");
  element("inspected").hidden = true;
  element("download").hidden = true;
  say("…");
  try {
    const tenant = element("tenant")?.value;
    const whose = tenant ? `?tenant=${encodeURIComponent(tenant)}` : "";
    const answer = await fetch(path + whose, {
      method,
      headers: { "Content-Type": "application/json" },
      body: body && JSON.stringify(body),
    });
    return { ok: answer.ok, status: answer.status, text: await answer.text() };
  } catch {
    return { ok: false, status: 0, text: "" };
  }
}

function tell(done, answer) {
  if (answer.ok) return say(done);
  let problem = {};
  try {
    problem = JSON.parse(answer.text);
  } catch {
    problem = { detail: answer.text };
  }
  const outcome = problem.outcome === "unknown" ? " The outcome is unknown." : "";
  const words = answer.status
    ? `${answer.status} ${problem.title ?? ""}: ${problem.detail ?? ""}${outcome}`
    : "This node does not respond. The outcome is unknown.";
  say(words, true);
}

function toBase64(bytes) {
  return btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
}

function fromBase64(text) {
  return Uint8Array.from(atob(text), (character) => character.charCodeAt(0));
}

function bytesLabel(count) {
  return `${count.toLocaleString("en")} byte${count === 1 ? "" : "s"}`;
}

function chooseFile() {
  const [file] = element("file").files;
  element("content").disabled = Boolean(file);
  element("media-type").value = file?.type ?? "";
}

async function create(event) {
  event.preventDefault();
  const [file] = element("file").files;
  const size = (file ?? new Blob([element("content").value])).size;
  const limit = Number(element("content").dataset.bytesMax);
  if (size > limit) {
    const problem = `The content has ${bytesLabel(size)}, and the limit is ${bytesLabel(limit)}.`;
    return say(`${problem} To raise it, set documents.content_bytes_max.`, true);
  }
  const ttl = element("ttl").valueAsNumber;
  const body = { content: element("content").value };
  if (file) {
    try {
      body.content = toBase64(new Uint8Array(await file.arrayBuffer()));
    } catch {
      return say(`Cannot read ${file.name}. Choose the file again.`, true);
    }
    body.encoding = "base64";
  }
  const mediaType = element("media-type").value.trim();
  if (mediaType) body.attributes = { media_type: mediaType };
  if (!Number.isNaN(ttl)) body.ttl_seconds = ttl;
  const answer = await call("POST", "/ui/documents", body);
  if (answer.ok) element("document").value = JSON.parse(answer.text).id;
  if (answer.ok && file) {
    // Browsers offer no obvious way to clear a file input, and it disables the text field.
    element("file").value = "";
    chooseFile();
  }
  tell("Created.", answer);
}

const BASE64_SHOWN_MAX = 256;

// Shows a document as text, and offers its bytes as a download. The download never has the stored
// media type: a blob URL shares this page's origin, so stored HTML could act as the operator.
function showDocument(stored) {
  const isBinary = stored.encoding === "base64";
  const bytes = isBinary ? fromBase64(stored.content) : stored.content;
  const blob = new Blob([bytes], { type: "application/octet-stream" });
  const link = element("download");
  URL.revokeObjectURL(link.href);
  link.href = URL.createObjectURL(blob);
  link.download = stored.id;
  const type = stored.attributes?.media_type ?? (isBinary ? "binary data" : "text");
  link.textContent = `Download ${bytesLabel(blob.size)} of ${type}`;
  link.hidden = false;
  const isCut = isBinary && stored.content.length > BASE64_SHOWN_MAX;
  const content = isCut ? `${stored.content.slice(0, BASE64_SHOWN_MAX)}…` : stored.content;
  show(JSON.stringify({ ...stored, content }, null, 2));
}

const actions = {
  async read(id) {
    const answer = await call("GET", `/ui/documents/${id}`);
    if (answer.ok) showDocument(JSON.parse(answer.text));
    tell("Read.", answer);
  },
  async delete(id) {
    if (!confirm("Delete this document? This cannot be undone.")) return;
    tell("Deleted (or it never existed).", await call("DELETE", `/ui/documents/${id}`));
  },
  async inspect(id) {
    const answer = await call("GET", `/ui/inspect/${id}`);
    if (answer.ok) element("inspected").innerHTML = answer.text;
    reveal("inspected", answer.ok);
    tell("Queried all nodes.", answer);
  },
};

// The page is light or dark as the system prefers, until the user chooses.

function toggleTheme() {
  const root = document.documentElement;
  const dark = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  root.dataset.theme = (root.dataset.theme ?? dark) === "dark" ? "light" : "dark";
  localStorage.setItem("stele-theme", root.dataset.theme);
}

const chosen = localStorage.getItem("stele-theme");
if (chosen) document.documentElement.dataset.theme = chosen;
element("theme").addEventListener("click", toggleTheme);
element("file").addEventListener("change", chooseFile);
element("create").addEventListener("submit", create);
element("look").addEventListener("submit", (event) => {
  event.preventDefault();
  actions[event.submitter?.value ?? "inspect"](element("document").value);
});
if (location.search) history.replaceState(null, "", location.pathname);
follow();
