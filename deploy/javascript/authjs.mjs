// The Auth.js adapter, "stele-client/authjs": the tokens of magic links go to Stele, and everything
// else to the application's own adapter (docs/frameworks.md). `make reference` derives authjs.cjs
// and authjs.d.cts, so this file must import nothing.
//
// A token is a document with a key. It cannot be a secret, because Auth.js gives an adapter only a
// hash of the link's token, and a secret needs its ticket.

const OPTIONS = ["home", "subjects"];
// Any other error must reach Auth.js, which then reports a server error instead of an invalid link.
const INVALID_LINK_CODES = ["not-found", "deleted"];
const USED_KEY_CODES = ["deleted", "key-reused"];
const REUSE = "run `stele config set documents.reuse_deleted_keys true`";

export function withSteleTokens(adapter, stele, options = {}) {
  if (typeof adapter?.getUserByEmail !== "function") {
    throw new TypeError("adapter has no getUserByEmail; pass the Auth.js adapter of your database");
  }
  if (typeof stele?.take !== "function") {
    throw new TypeError("stele is not a client; pass new Stele(url)");
  }
  const unknown = Object.keys(options).find((name) => !OPTIONS.includes(name));
  if (unknown !== undefined) {
    throw new TypeError(`options has the unknown field ${unknown}; use: ${OPTIONS.join(", ")}`);
  }
  const { home, subjects = spellingsOf } = options;
  if (typeof subjects !== "function") {
    throw new TypeError("subjects is not a function; pass one that maps an address to subjects");
  }
  return {
    ...adapter,

    async createVerificationToken(verification) {
      const { identifier, expires } = verification;
      const content = JSON.stringify({ expires });
      const fields = {
        key: await keyOf(verification),
        // Auth.js checks the exact expiry itself.
        ttlSeconds: Math.max(1, Math.ceil((expires - Date.now()) / 1000)),
        subjects: await subjectsOf(subjects, identifier),
        home,
      };
      const startedAt = Date.now();
      try {
        // Unlike a put, a create is retried after a node has failed in the middle of it.
        await stele.create(content, fields);
      } catch (error) {
        if (!USED_KEY_CODES.includes(error?.code)) throw error;
        // The address gets the same code again, as test accounts do. Stele never overwrites one.
        if (error.code === "key-reused") await stele.take({ key: fields.key });
        else if (!(await hasEndedBefore(stele, error, startedAt))) throw error;
        await putAgain(stele, content, fields);
      }
      return verification;
    },

    async useVerificationToken({ identifier, token }) {
      try {
        const { content } = await stele.take({ key: await keyOf({ identifier, token }) });
        return { identifier, token, expires: new Date(JSON.parse(content).expires) };
      } catch (error) {
        if (INVALID_LINK_CODES.includes(error?.code)) return null;
        throw error;
      }
    },
  };
}

/** A provider's normalizeIdentifier may keep the case, and an erasure may use either spelling. */
function spellingsOf(address) {
  return [...new Set([address, address.trim().toLowerCase()])];
}

/**
 * Whether a token ended before a create started. Otherwise it may be that create's own token, which
 * was used before the client or a proxy resent the create, and which must not work a second time.
 */
async function hasEndedBefore(stele, { endedAt }, startedAt) {
  // The date of an empty document shows by how much Stele's clock must differ from this one.
  const sentAt = Date.now();
  const serverTime = Date.parse((await stele.create("", { ttlSeconds: 1 })).created_at);
  const skewMs = Math.max(serverTime - Date.now(), 0) + Math.min(serverTime - sentAt, 0);
  return Date.parse(endedAt) <= startedAt + skewMs;
}

/** The client never repeats a put that may have been stored, and Stele recognises a resent one. */
async function putAgain(stele, content, fields) {
  try {
    await stele.put(content, { ...fields, createOnly: true });
  } catch (error) {
    if (error?.code === "object-conflict") {
      throw new Error(`Stele rejects a code that this address has had; ${REUSE}`, { cause: error });
    }
    // With this error, a racing request has just stored the same code.
    if (error?.code !== "precondition-failed") throw error;
  }
}

/** The address is part of the key, so that a short code works only for its own recipient. */
async function keyOf({ identifier, token }) {
  const name = new TextEncoder().encode(JSON.stringify([identifier, token]));
  const hash = new Uint8Array(await crypto.subtle.digest("SHA-256", name));
  return `authjs/${Array.from(hash, (byte) => byte.toString(16).padStart(2, "0")).join("")}`;
}

/** The client accepts a document without subjects, but no erasure would find such a token. */
async function subjectsOf(subjects, address) {
  const names = await subjects(address);
  if (!names?.length) throw new TypeError("subjects returned no subject; return at least one");
  return names;
}
