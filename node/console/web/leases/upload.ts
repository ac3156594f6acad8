// Uploads a workload's files: only the chunks that the node lacks.
import { api, body, type Schemas, send } from "../api/client";
import { t } from "../text";
import { blake3 } from "./blake3";

/** The limits of proto/src/job.rs. */
const [CHUNK_BYTES, FILES_MAX, BYTES_MAX] = [2 ** 20, 100_000, 10 * 2 ** 30];
const BATCH_BYTES = 4 * CHUNK_BYTES;
/** The node holds chunks for ten minutes after they were last listed. */
const RELIST_MS = 5 * 60_000;
/** Bounds the rounds without progress. One can follow a failover to a node that has none of the chunks. */
const RESTARTS_MAX = 3;

/** Files by their path in the working directory. */
export type FilesByPath = ReadonlyMap<string, File>;

export function sizeOf(blobs: Iterable<Blob>): number {
  return [...blobs].reduce((sum, blob) => sum + blob.size, 0);
}

/** Browsers hide permissions, so scripts and programs are recognized by their first bytes. */
function isProgram(start: Uint8Array): boolean {
  const magic = String.fromCharCode(...start.subarray(0, 4));
  return magic.startsWith("#!") || magic === "\x7fELF";
}

async function scan(
  files: FilesByPath,
  advance: (bytes: number) => void,
): Promise<[Schemas["FileEntry"][], Map<string, Blob>]> {
  const [entries, blobs] = [new Map<string, Schemas["FileEntry"]>(), new Map<string, Blob>()];
  for (const [path, file] of files) {
    const modified_s = Math.max(0, Math.floor(file.lastModified / 1_000));
    for (const { index } of path.matchAll(/\//g)) {
      const parent = path.slice(0, index + 1);
      if (files.has(parent.slice(0, -1)))
        throw new Error(t("{path} is both a file and a directory.", { path: parent }));
      entries.set(parent, { path: parent, mode: 0o755, modified_s });
    }
    const entry = { path, mode: 0o644, modified_s, chunks: [] as Schemas["Chunk"][] };
    for (let at = 0; at < file.size; at += CHUNK_BYTES) {
      const blob = file.slice(at, at + CHUNK_BYTES);
      const data = new Uint8Array(
        await blob.arrayBuffer().catch(() => {
          throw new Error(t("Cannot read {path}. If it has changed, add it again.", { path }));
        }),
      );
      const digest = blake3(data);
      if (!at && isProgram(data)) entry.mode = 0o755;
      entry.chunks.push({ digest, bytes: data.length });
      blobs.set(digest, blob);
      advance(data.length);
    }
    entries.set(path, entry);
  }
  return [[...entries.values()], blobs];
}

/** Takes one request's chunks from `pending`, each prefixed with its length. */
function batch(pending: Blob[]): Blob {
  const parts: BlobPart[] = [];
  for (let size = 0; pending.length && size < BATCH_BYTES;) {
    const [blob, length] = [pending.pop() as Blob, new DataView(new ArrayBuffer(4))];
    length.setUint32(0, blob.size);
    parts.push(length, blob);
    size += blob.size;
  }
  return new Blob(parts);
}

/** Returns the upload once it is replicated. `report` gets the share that is done, and may throw to cancel. */
export async function upload(
  files: FilesByPath,
  tenant: string | undefined,
  report: (share: number) => void,
): Promise<Schemas["Shard"]> {
  const total = sizeOf(files.values());
  if (files.size > FILES_MAX || total > BYTES_MAX)
    throw new Error(t("An upload is limited to 100,000 files and 10 GiB."));
  // Each byte counts twice: once when it is hashed, and once when it is sent.
  let done = 0;
  const advance = (bytes: number): void => {
    done += bytes;
    report(Math.min(1, done / (2 * total || 1)));
  };
  const [entries, blobs] = await scan(files, advance);
  const url = `/v1/uploads/chunks?${new URLSearchParams(tenant ? { tenant } : {})}`;
  for (let restarts = 0, previouslyMissing = Infinity; restarts < RESTARTS_MAX;) {
    const status = await body(api.POST("/v1/uploads", { params: { query: { tenant } }, body: { entries } }));
    if (status.upload) return status.upload;
    const pending = status.missing.flatMap(({ digest }) => blobs.get(digest) ?? []);
    if (pending.length >= previouslyMissing) restarts++;
    [previouslyMissing, done] = [pending.length, 2 * total - sizeOf(pending)];
    for (const until = Date.now() + RELIST_MS; pending.length && Date.now() < until;) {
      const chunks = await batch(pending).arrayBuffer();
      await send(new Request(url, { method: "PUT", body: chunks }));
      advance(chunks.byteLength);
    }
  }
  throw new Error(t("The upload did not complete. Add the files again."));
}
