// BLAKE3, the digest of upload chunks. Web Crypto lacks it. A leaf here is what the BLAKE3 specification calls a chunk.
const IV = new Int32Array([
  0x6a09e667, 0xbb67ae85, 0x3c6ef372, 0xa54ff53a, 0x510e527f, 0x9b05688c, 0x1f83d9ab, 0x5be0cd19,
]);
const PERMUTATION = [2, 6, 3, 10, 7, 0, 4, 13, 1, 11, 12, 5, 9, 14, 15, 8];
const [BLOCK_BYTES, LEAF_BYTES, ROUNDS] = [64, 1_024, 7];
const [LEAF_START, LEAF_END, PARENT, ROOT] = [1, 2, 4, 8];

/** The order in which the rounds read a block's words. */
const SCHEDULE = new Uint8Array(16 * ROUNDS);
for (const at of SCHEDULE.keys()) SCHEDULE[at] = at < 16 ? at : (PERMUTATION[SCHEDULE[at - 16] as number] as number);

const state = new Int32Array(16);
const block = new Int32Array(16);
const blockBytes = new Uint8Array(block.buffer);

function rotate(word: number, bits: number): number {
  return (word >>> bits) | (word << (32 - bits));
}

/** Half of the quarter-round G. */
function mix(a: number, b: number, c: number, d: number, at: number, first: number, second: number): void {
  state[a] = (state[a] as number) + (state[b] as number) + (block[SCHEDULE[at] as number] as number);
  state[d] = rotate((state[d] as number) ^ state[a], first);
  state[c] = (state[c] as number) + state[d];
  state[b] = rotate((state[b] as number) ^ state[c], second);
}

/** Compresses `block` into the chaining value. */
function compress(chain: Int32Array, leaf: number, length: number, flags: number): void {
  state.set(chain);
  state.set(IV, 8);
  state.set([leaf, 0, length, flags], 12);
  for (let step = 0; step < 8 * ROUNDS; step++) {
    // A round mixes the four columns, and then the four diagonals.
    const a = step & 3;
    const diagonal = (step >> 2) & 1;
    const b = 4 + ((a + diagonal) & 3);
    const c = 8 + ((a + 2 * diagonal) & 3);
    const d = 12 + ((a + 3 * diagonal) & 3);
    mix(a, b, c, d, 2 * step, 16, 12);
    mix(a, b, c, d, 2 * step + 1, 8, 7);
  }
  for (let at = 0; at < 8; at++) chain[at] = (state[at] as number) ^ (state[at + 8] as number);
}

function subtree(data: Uint8Array, leaf: number, root: number): Int32Array {
  const chain = IV.slice();
  if (data.length > LEAF_BYTES) {
    const half = 2 ** (31 - Math.clz32(data.length - 1));
    const left = subtree(data.subarray(0, half), leaf, 0);
    block.set(subtree(data.subarray(half), leaf + half / LEAF_BYTES, 0), 8);
    block.set(left);
    compress(chain, 0, BLOCK_BYTES, PARENT | root);
    return chain;
  }
  for (let at = 0; at === 0 || at < data.length; at += BLOCK_BYTES) {
    const part = data.subarray(at, at + BLOCK_BYTES);
    if (part.length < BLOCK_BYTES) block.fill(0);
    blockBytes.set(part);
    compress(chain, leaf, part.length, (at ? 0 : LEAF_START) | (at + BLOCK_BYTES >= data.length ? LEAF_END | root : 0));
  }
  return chain;
}

/** Returns the digest in hexadecimal. Typed arrays are little-endian wherever browsers run. */
export function blake3(data: Uint8Array): string {
  return [...new Uint8Array(subtree(data, 0, ROOT).buffer)].map((byte) => byte.toString(16).padStart(2, "0")).join("");
}
