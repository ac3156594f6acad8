// Packs a browser's files as a GNU tar archive, without reading them into memory.
const BLOCK = 512;
const NAME_BYTES = 100;
const encoder = new TextEncoder();

function header(name: Uint8Array, type: string, size: number, modifiedMs: number): Uint8Array<ArrayBuffer> {
  const block = new Uint8Array(BLOCK);
  const put = (at: number, text: string): void => block.set(encoder.encode(text), at);
  const octal = (at: number, digits: number, value: number): void => put(at, value.toString(8).padStart(digits, "0"));
  block.set(name.subarray(0, NAME_BYTES));
  // Field offsets: mode 100, uid 108, gid 116, size 124, mtime 136, checksum 148, type 156, magic 257.
  octal(100, 7, 0o644);
  octal(108, 7, 0);
  octal(116, 7, 0);
  // The size is in base 256, because octal ends at 8 GiB.
  block[124] = 0x80;
  new DataView(block.buffer).setBigUint64(128, BigInt(size));
  octal(136, 11, Math.max(0, Math.floor(modifiedMs / 1_000)));
  // The checksum counts its own field as spaces.
  put(148, `        ${type}`);
  put(257, "ustar  ");
  const checksum = block.reduce((sum, byte) => sum + byte, 0);
  octal(148, 7, checksum);
  return block;
}

function padding(size: number): Uint8Array<ArrayBuffer> {
  return new Uint8Array((BLOCK - (size % BLOCK)) % BLOCK);
}

export function tar(files: File[]): Blob {
  const entries = files.flatMap((file): BlobPart[] => {
    const name = encoder.encode(`${file.webkitRelativePath || file.name}\0`);
    const entry = [header(name, "0", file.size, file.lastModified), file, padding(file.size)];
    if (name.length <= NAME_BYTES) return entry;
    return [header(encoder.encode("././@LongLink"), "L", name.length, 0), name, padding(name.length), ...entry];
  });
  return new Blob([...entries, new Uint8Array(2 * BLOCK)]);
}
