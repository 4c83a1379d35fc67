// BLAKE2b (RFC 7693), which Web Crypto lacks. It only picks a server, and protects nothing.
// prettier-ignore
const BLAKE_IV = [
  0x6a09e667f3bcc908n, 0xbb67ae8584caa73bn, 0x3c6ef372fe94f82bn, 0xa54ff53a5f1d36f1n,
  0x510e527fade682d1n, 0x9b05688c2b3e6c1fn, 0x1f83d9abfb41bd6bn, 0x5be0cd19137e2179n,
];
/** @param {string} text */
const hexDigits = (text) => Array.from(text, (digit) => parseInt(digit, 16));
// prettier-ignore
const BLAKE_SIGMA = [
  "0123456789abcdef", "ea489fd61c02b753", "b8c052fdae367194", "7931dcbe265a40f8",
  "905724afe1bc683d", "2c6a0b834d75fe19", "c51fed4a0763928b", "db7ec13950f4862a",
  "6fe9b308c2d714a5", "a2847615fb9e3cd0",
].map(hexDigits);
const BLAKE_MIXES = ["048c", "159d", "26ae", "37bf", "05af", "16bc", "278d", "349e"].map(hexDigits);

/**
 * The 16-byte hash of non-empty `data`, with a key and the personalisation "stele-id".
 * @param {number[]} data
 * @param {number[]} key
 */
export function blake2b(data, key) {
  const input = new Uint8Array(128 + Math.ceil(data.length / 128) * 128);
  input.set(key);
  input.set(data, 128);
  const words = new DataView(input.buffer);
  const state = BigUint64Array.from(BLAKE_IV);
  state[0] ^= BigInt(0x01010010 | (key.length << 8));
  state[6] ^= 0x64692d656c657473n;
  // A BigUint64Array cuts every result to 64 bits.
  const v = new BigUint64Array(16);
  /** @type {(a: number, b: number, c: number, d: number, ...bigs: bigint[]) => void} */
  const mix = (a, b, c, d, word, first, second) => {
    v[a] += v[b] + word;
    v[d] ^= v[a];
    v[d] = (v[d] >> first) | (v[d] << (64n - first));
    v[c] += v[d];
    v[b] ^= v[c];
    v[b] = (v[b] >> second) | (v[b] << (64n - second));
  };
  for (let at = 0; at < input.length; at += 128) {
    v.set(state);
    v.set(BLAKE_IV, 8);
    v[12] ^= BigInt(Math.min(at + 128, 128 + data.length));
    if (at + 128 === input.length) v[14] = ~v[14];
    for (let round = 0; round < 12; round++) {
      /** @type {(index: number) => bigint} */
      const word = (index) => words.getBigUint64(at + 8 * BLAKE_SIGMA[round % 10][index], true);
      BLAKE_MIXES.forEach(([a, b, c, d], index) => {
        mix(a, b, c, d, word(2 * index), 32n, 24n);
        mix(a, b, c, d, word(2 * index + 1), 16n, 63n);
      });
    }
    for (let index = 0; index < 8; index++) state[index] ^= v[index] ^ v[index + 8];
  }
  /** @type {(at: number) => number} */
  const byteAt = (at) => Number((state[at >> 3] >> BigInt(8 * (at & 7))) & 255n);
  return Array.from({ length: 16 }, (_, at) => byteAt(at));
}
