// Applies the server's live updates, and sends document requests. The server escapes all HTML.
"use strict";

const element = (id) => document.getElementById(id);

// The page polls for the sections that have changed, and replaces them.

const POLL_INTERVAL_MS = 1000;
const POLL_TIMEOUT_MS = 10000;
const feed = element("feed");
const pendingSections = new Map();
let lastUpdateMs = Date.now();
let knownSections = "";
// A poll would find the session ended, and its redirect would cancel the response to the form.
const signingOut = new AbortController();
element("sign-out")?.addEventListener("submit", () => signingOut.abort());

function showFeedStatus(text, isLost) {
  feed.textContent = text;
  feed.classList.toggle("lost", isLost);
  document.body.classList.toggle("stale", isLost);
}

// Replacing a section would clear its selected text, so it waits, and is greyed out meanwhile.
function replacePendingSections() {
  const selection = getSelection();
  for (const [id, html] of pendingSections) {
    const section = element(id);
    const isSelected = !selection.isCollapsed && selection.containsNode(section, true);
    section.classList.toggle("held", isSelected);
    if (isSelected) continue;
    pendingSections.delete(id);
    const focused = section.contains(document.activeElement) && document.activeElement.href;
    section.innerHTML = html;
    const links = [...section.querySelectorAll("a")];
    links.find((link) => link.href === focused)?.focus({ preventScroll: true });
  }
}

async function fetchUpdate() {
  try {
    const signal = AbortSignal.any([AbortSignal.timeout(POLL_TIMEOUT_MS), signingOut.signal]);
    const response = await fetch(`ui/live?known=${knownSections}`, { signal });
    // The session has ended, so /ui redirects to the sign-in page.
    if (response.status === 401) location.assign("ui");
    return response.ok ? await response.json() : null;
  } catch {
    return null;
  }
}

async function poll() {
  const update = await fetchUpdate();
  if (signingOut.signal.aborted) return;
  setTimeout(poll, POLL_INTERVAL_MS);
  if (update) {
    knownSections = update.known;
    for (const entry of Object.entries(update.sections)) pendingSections.set(...entry);
    replacePendingSections();
    lastUpdateMs = Date.now();
    const held = pendingSections.size ? ", except for the selection" : "";
    const time = new Date().toTimeString().slice(0, 8);
    showFeedStatus(`updated ${time} from ${feed.dataset.by}${held}`, false);
  } else if (!feed.classList.contains("lost")) {
    showFeedStatus(`disconnected: ${feed.dataset.by} does not respond; retrying`, true);
  }
}

// Failover: if this page's node stops responding, the browser switches to another node's console.
// That is a different origin, so this page can detect a response from it but cannot read it.

const FAILOVER_AFTER_MS = 5000;
const PROBE_TIMEOUT_MS = 1500;
let lastCheckMs = Date.now();
let isFailingOver = false;

async function isResponding(link) {
  try {
    const signal = AbortSignal.timeout(PROBE_TIMEOUT_MS);
    await fetch(new URL("/livez", link.href), { mode: "no-cors", signal });
    return true;
  } catch {
    return false;
  }
}

async function failOver() {
  const links = [...document.querySelectorAll("#nodes .node a")];
  // In a large cluster, the Content-Security-Policy allows connections to only some nodes.
  const others = links.filter(
    (link) => "failover" in link.dataset && link.textContent !== feed.dataset.by,
  );
  const own = links.find((link) => link.textContent === feed.dataset.by);
  const responding = await Promise.all(others.map(isResponding));
  const next = others.find((_, index) => responding[index]);
  if (Date.now() - lastUpdateMs < FAILOVER_AFTER_MS) return;
  if (!next) {
    showFeedStatus("disconnected: no node responds; retrying", true);
    return;
  }
  const target = new URL(next.href);
  target.searchParams.set("cluster", document.documentElement.dataset.cluster);
  // Only offer a link if switching would lose form input, or if the page's port is not the node's.
  // In that case the page came through a tunnel, and the links may lead to unrelated machines.
  const hasInput = ["content", "file", "document", "subject"].some((id) => element(id).value);
  if (!hasInput && own?.port === location.port) {
    location.assign(target);
  } else if (feed.querySelector("a")?.href !== target.href) {
    showFeedStatus(`disconnected: ${feed.dataset.by} does not respond; `, true);
    const link = document.createElement("a");
    link.href = target;
    link.textContent = `switch to ${next.textContent}`;
    feed.append(link);
  }
}

setInterval(async () => {
  const nowMs = Date.now();
  // A late timer means that the page was suspended, so the missing updates prove nothing.
  if (nowMs - lastCheckMs > FAILOVER_AFTER_MS / 2) lastUpdateMs = nowMs;
  lastCheckMs = nowMs;
  if (nowMs - lastUpdateMs < FAILOVER_AFTER_MS || isFailingOver) return;
  isFailingOver = true;
  await failOver();
  isFailingOver = false;
}, 1000);

// Document requests.

// Where the forms are stacked, as on a phone, the result goes directly below the one that was used.
function placeResultNear(form) {
  const isStacked = element("create").offsetTop !== element("look").parentElement.offsetTop;
  (isStacked ? form : element("forms")).after(element("result"));
}

function placeResultNearButton({ target }) {
  if (target.form && target.matches("button")) placeResultNear(target.form);
}

function showStatus(text, failed = false) {
  element("answer").textContent = text;
  element("answer").classList.toggle("failed", failed);
  element("result").scrollIntoView({ block: "nearest" });
}

function showBody(body) {
  element("body").textContent = body;
  element("body").hidden = !body;
}

let requestCount = 0;

// Only the latest click may update the page. An earlier request still takes effect, but its promise
// never resolves.
async function sendLatest(method, path, body) {
  const number = ++requestCount;
  const response = await send(method, path, body);
  return number === requestCount ? response : new Promise(() => {});
}

async function send(method, path, body) {
  showBody("");
  element("inspected").hidden = true;
  element("download").hidden = true;
  showStatus("…");
  try {
    const tenant = element("tenant")?.value;
    const url = new URL(path, location.href);
    if (tenant) url.searchParams.set("tenant", tenant);
    const response = await fetch(url, {
      method,
      headers: { "Content-Type": "application/json" },
      body: body && JSON.stringify(body),
    });
    const receipt = response.headers.get("Stele-Receipt");
    return { ok: response.ok, status: response.status, text: await response.text(), receipt };
  } catch {
    return { ok: false, status: 0, text: "" };
  }
}

function showResult(successText, response) {
  if (response.ok) return showStatus(successText);
  let problem = {};
  try {
    problem = JSON.parse(response.text);
  } catch {
    problem = { detail: response.text };
  }
  const outcome = problem.outcome === "unknown" ? " The outcome is unknown." : "";
  const heading = [response.status, problem.title].filter(Boolean).join(" ");
  const message = response.status
    ? `${heading}: ${problem.detail ?? ""}${outcome}`
    : "This node does not respond. The outcome is unknown.";
  showStatus(message, true);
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

// A key may look like an id, so each has its own field, and only one of them is filled.
function select(id, key) {
  element("document").value = id;
  element("document").required = !key;
  element("key").value = key;
}

async function create(event) {
  event.preventDefault();
  const [file] = element("file").files;
  const size = (file ?? new Blob([element("content").value])).size;
  const limit = Number(element("content").dataset.bytesMax);
  if (size > limit) {
    const problem = `The content has ${bytesLabel(size)}, and the limit is ${bytesLabel(limit)}.`;
    return showStatus(`${problem} To raise it, set documents.content_bytes_max.`, true);
  }
  const ttl = element("ttl").valueAsNumber;
  const body = { content: element("content").value };
  if (file) {
    try {
      body.content = toBase64(new Uint8Array(await file.arrayBuffer()));
    } catch {
      return showStatus(`Cannot read ${file.name}. Choose the file again.`, true);
    }
    body.encoding = "base64";
  }
  const mediaType = element("media-type").value.trim();
  if (mediaType) body.attributes = { media_type: mediaType };
  if (!Number.isNaN(ttl)) body.ttl_seconds = ttl;
  if (element("new-key").value) body.idempotency_key = element("new-key").value;
  const subjects = element("subjects").value.split("\n").filter(Boolean);
  if (subjects.length) body.subjects = subjects;
  const response = await sendLatest("POST", "ui/documents", body);
  if (response.ok) select(JSON.parse(response.text).id, "");
  if (response.ok && file) {
    // Browsers offer no obvious way to clear a file input, and it disables the text field.
    element("file").value = "";
    chooseFile();
  }
  showResult("Created.", response);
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
  showBody(JSON.stringify(abbreviated(stored), null, 2));
}

function abbreviated(stored) {
  const isLong = stored.encoding === "base64" && stored.content.length > BASE64_SHOWN_MAX;
  return isLong ? { ...stored, content: `${stored.content.slice(0, BASE64_SHOWN_MAX)}…` } : stored;
}

// Each action gets the end of its URL, which selects the document: `/ID` or `?key=KEY`.
const actions = {
  async read(which) {
    const response = await sendLatest("GET", `ui/documents${which}`);
    if (response.ok) showDocument(JSON.parse(response.text));
    showResult("Read.", response);
  },
  async delete(which) {
    if (!confirm("Delete this document? This cannot be undone.")) return;
    const response = await sendLatest("DELETE", `ui/documents${which}`);
    showResult("Deleted (or it never existed).", response);
  },
  async erase(which) {
    if (!confirm("Erase this document? Its content cannot be recovered.")) return;
    const separator = which.includes("?") ? "&" : "?";
    const response = await sendLatest("DELETE", `ui/documents${which}${separator}erase=true`);
    if (response.receipt) showBody(`Receipt: ${response.receipt}`);
    showResult("Erased (or it never existed). Its content leaves the files later.", response);
  },
  async take(which) {
    if (!confirm("Take this document? It is shown once, and erased.")) return;
    const path = which.startsWith("?") ? `/take${which}` : `${which}/take`;
    // A later click must not discard the response, which has the only copy.
    requestCount++;
    const response = await send("POST", `ui/documents${path}`);
    if (response.ok) showDocument(JSON.parse(response.text));
    showResult("Taken. This page now has the only copy.", response);
  },
  async inspect(which) {
    const response = await sendLatest("GET", `ui/inspect${which}`);
    if (response.ok) element("inspected").innerHTML = response.text;
    element("inspected").hidden = !response.ok;
    showResult("Queried all nodes.", response);
  },
};

// A person's documents. Each action gets the subject.

let cursor, erasureId;

function showErasure(response) {
  if (!response.ok) return showResult("", response);
  const erasure = JSON.parse(response.text);
  erasureId = erasure.id;
  element("progress").hidden = false;
  showBody(JSON.stringify(erasure, null, 2));
  const state = !erasure.unreadable
    ? "Some nodes have yet to drop them. If this lasts while all nodes are up, erase them again."
    : erasure.complete
      ? "They can no longer be read from the files of any node."
      : "No request can read them, and they are erased from the files next.";
  const remaining = `Remaining in a final search: ${erasure.remaining ?? "unknown"}.`;
  const backup = erasure.backed_up
    ? "No restore of the followed backup brings them back."
    : erasure.backed_up === false
      ? "The erasure has yet to reach the followed backup."
      : "Keep the receipt.";
  showStatus(`Documents to erase: ${erasure.documents}. ${state} ${remaining} ${backup}`);
}

const subjectActions = {
  async listSubject(subject, after) {
    const response = await sendLatest("POST", "ui/subjects/documents", { subject, cursor: after });
    if (!response.ok) return showResult("", response);
    const page = JSON.parse(response.text);
    cursor = page.cursor;
    element("next-page").hidden = !cursor;
    const { secrets } = page;
    showBody(JSON.stringify([...page.documents.map(abbreviated), ...secrets], null, 2));
    const isDoubtful = !cursor && !page.complete;
    const end = isDoubtful ? "Some replicas were not searched" : "All replicas were searched";
    const waiting = secrets.length ? ` Waiting secrets, without content: ${secrets.length}.` : "";
    const counts = `Documents on this page: ${page.documents.length}.${waiting}`;
    showStatus(`${counts} ${cursor ? "More may follow" : end}.`, isDoubtful);
  },
  async eraseSubject(subject) {
    if (!confirm(`Erase the documents and secrets of ${subject}? This cannot be undone.`)) return;
    showErasure(await sendLatest("POST", "ui/subjects/erase", { subject }));
  },
};

// Traces.

let wantedTrace;

async function showTrace(id) {
  wantedTrace = id;
  const response = await fetch(`ui/traces/${id}`).catch(() => null);
  const html = response?.ok && (await response.text());
  if (id !== wantedTrace) return;
  if (html) element("trace").innerHTML = html;
  else element("trace").textContent = `Cannot load the trace ${id}. Select it again.`;
  element("trace").hidden = false;
  element("trace").scrollIntoView({ block: "nearest" });
}

// Live updates replace the links of a section, so the section handles their clicks.
function onLinkClick(id, handle) {
  element(id).addEventListener("click", (event) => {
    const link = event.target.closest("a");
    if (!link) return;
    event.preventDefault();
    handle(link);
  });
}

// The theme follows the system's preference until the user chooses one.

function toggleTheme() {
  const root = document.documentElement;
  const dark = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  root.dataset.theme = (root.dataset.theme ?? dark) === "dark" ? "light" : "dark";
  localStorage.setItem("stele-theme", root.dataset.theme);
}

const savedTheme = localStorage.getItem("stele-theme");
if (savedTheme) document.documentElement.dataset.theme = savedTheme;
element("theme").addEventListener("click", toggleTheme);
element("file").addEventListener("change", chooseFile);
element("create").addEventListener("submit", create);
element("document").addEventListener("input", ({ target }) => select(target.value, ""));
element("key").addEventListener("input", ({ target }) => select("", target.value));
element("look").addEventListener("submit", (event) => {
  event.preventDefault();
  const key = element("key").value;
  const which = key ? `?key=${encodeURIComponent(key)}` : `/${element("document").value.trim()}`;
  actions[event.submitter?.value ?? "inspect"](which);
});
// Enter in a field clicks its form's first button too.
element("forms").addEventListener("click", placeResultNearButton, { capture: true });
for (const id of ["recent", "trace"]) {
  onLinkClick(id, (link) => {
    select(link.textContent, "");
    if (element("tenant")) element("tenant").value = link.dataset.tenant;
    placeResultNear(element("look"));
    actions.inspect(`/${link.textContent}`);
  });
}
onLinkClick("traces", (link) => showTrace(link.textContent));
element("person").addEventListener("submit", (event) => {
  event.preventDefault();
  subjectActions[event.submitter.value](element("subject").value);
});
element("subject").addEventListener("input", () => {
  for (const button of document.querySelectorAll("#next-page, #progress")) button.hidden = true;
});
element("next-page")?.addEventListener("click", () =>
  subjectActions.listSubject(element("subject").value, cursor),
);
element("progress").addEventListener("click", async () =>
  showErasure(await sendLatest("GET", `ui/subjects/erasures/${erasureId}`)),
);
if (location.search) history.replaceState(null, "", location.pathname);
poll();
