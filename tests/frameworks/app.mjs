// The application's own code, which the examples of docs/frameworks.md import.
import { Stele } from "stele-client";

const { STELE_URLS, STELE_TOKEN } = process.env;
let client;

/** A short deadline makes the client report an outage at once. */
export function setDeadline(deadlineMs) {
  const options = { token: STELE_TOKEN, deadlineMs, tryTimeoutMs: 30_000 };
  client = new Stele(STELE_URLS.split(","), options);
}

export const stele = new Proxy({}, { get: (_, name) => client[name].bind(client) });

export const mails = new Map();
export const sendMail = async (address, text) => void mails.set(address.toLowerCase(), text);

// Loading a framework takes a second, so each site loads only its own.
export let databaseAdapter, emailProvider, database, sessionStorage;

if (process.argv[2] === "authjs") {
  const { UnstorageAdapter } = await import("@auth/unstorage-adapter");
  databaseAdapter = UnstorageAdapter((await import("unstorage")).createStorage());
  emailProvider = { id: "email", type: "email", name: "Email", maxAge: 300 };
  emailProvider.sendVerificationRequest = ({ identifier, url }) => sendMail(identifier, url);
} else {
  const { memoryAdapter } = await import("better-auth/adapters/memory");
  database = memoryAdapter({ user: [], session: [], account: [], verification: [] });
  const values = new Map();
  // It has no getAndDelete, so a link or a code that ends up here fails.
  sessionStorage = {
    get: (key) => values.get(key) ?? null,
    set: (key, value) => void values.set(key, value),
    delete: (key) => void values.delete(key),
  };
}
