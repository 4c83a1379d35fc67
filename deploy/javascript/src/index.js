// The entry point of stele.mjs and stele.cjs, which `make javascript` builds.
//
//     stele.js       the calls for documents       secrets.js     the calls for secrets
//     arguments.js   checks the caller's values    content.js     text, bytes and base64
//     operations.js  what a call asks for          requests.js    operations as HTTP requests
//     results.js     successful responses          errors.js      failed ones
//     bulk.js        retries within a bulk call    dispatch.js    the attempts of one request
//     policy.js      servers and retries (pure)    hedging.js     when to hedge (pure)
//     sender.js      one attempt                   exchange.js    one call of fetch
//     session.js     read-your-writes tokens       token.js       bearer tokens
//     routing.js     who owns a document           blake2b.js     the hash of a key
//     time.js        timers and timeouts           types.d.ts     the types that these share

export { SteleError } from "./errors.js";
export { Stele } from "./stele.js";
