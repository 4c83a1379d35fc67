// The types of authjs.mjs. They match those of Auth.js without importing them.

import type { Stele } from "./stele.mjs";

export interface VerificationToken {
  /** The email address, as Auth.js has normalised it. */
  identifier: string;
  /** A hash of the token in the link. */
  token: string;
  expires: Date;
}

export interface TokenMethods {
  createVerificationToken(verification: VerificationToken): Promise<VerificationToken>;
  /** Returns null for a used, expired, erased or forged link, and throws during an outage. */
  useVerificationToken(name: Omit<VerificationToken, "expires">): Promise<VerificationToken | null>;
}

export interface TokenOptions {
  /** The region whose majority alone decides a login. By default, a login needs every region. */
  home?: string | undefined;
  /** The subjects whose erasure voids a link. The default is its address, also in lower case. */
  subjects?: ((address: string) => readonly string[] | Promise<readonly string[]>) | undefined;
}

/** Return a copy of an Auth.js adapter that keeps the tokens of magic links in Stele. */
export function withSteleTokens<Adapter extends { getUserByEmail?: unknown }>(
  adapter: Adapter,
  // Only a code that is issued again needs `put`.
  stele: Pick<Stele, "create" | "take"> & Partial<Pick<Stele, "put">>,
  options?: TokenOptions,
): Omit<Adapter, keyof TokenMethods> & TokenMethods;
