// One event stream for the whole page. Views subscribe to it and reload what an event may have changed.
import { signal } from "@preact/signals";
import { noQuorum, pause, send } from "./client";

/** The cluster version whose events the console understands. */
export const VERSION = 14;
/** A node sends a bookmark every five seconds; a longer silence means that the connection is dead. */
const IDLE_TIMEOUT_MS = 12_000;
const RETRY_MS = 1_000;
const PROBE_MS = 2_000;

export interface LiveEvent {
  id: string;
  type: string;
  topic: string;
  subject?: string;
  timems: number;
  data: Record<string, unknown>;
}

/** Called with `null` when events may have been missed. */
type Listener = (event: LiveEvent | null) => void;

const listeners = new Set<Listener>();
export const offline = signal(false);

export function subscribe(listener: Listener): () => void {
  listeners.add(listener);
  return () => listeners.delete(listener);
}

function publish(event: LiveEvent | null): void {
  for (const listener of listeners) listener(event);
}

/** Reloads every query, after a change that has no event of its own. */
export function reloadAll(): void {
  publish(null);
}

/** Yields the objects of an NDJSON response, and fails after `idleTimeoutMs` without data. */
export async function* ndjson<T>(path: string, signal: AbortSignal, idleTimeoutMs?: number): AsyncGenerator<T> {
  const idle = new AbortController();
  const startTimer = (): number | undefined => idleTimeoutMs && setTimeout(() => idle.abort(), idleTimeoutMs);
  let timer = startTimer();
  try {
    const init = { headers: { accept: "application/x-ndjson" }, signal: AbortSignal.any([signal, idle.signal]) };
    const reader = (await send(new Request(path, init))).body?.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (let chunk = await reader?.read(); chunk && !chunk.done; chunk = await reader?.read()) {
      clearTimeout(timer);
      timer = startTimer();
      const lines = (rest + chunk.value).split("\n");
      rest = lines.pop() ?? "";
      for (const line of lines) if (line) yield JSON.parse(line);
    }
  } finally {
    clearTimeout(timer);
    idle.abort();
  }
}

/** Follows the stream until `signal` aborts. Views reload after each break, so it restarts from the present. */
export async function follow(signal: AbortSignal): Promise<void> {
  while (!signal.aborted) {
    let first = true;
    try {
      for await (const line of ndjson<LiveEvent | { note: string }>(
        `/v1/events?version=${VERSION}`,
        signal,
        IDLE_TIMEOUT_MS,
      )) {
        offline.value = false;
        if (first) publish(null);
        first = false;
        if (!("note" in line)) publish(line);
      }
    } catch {
      offline.value = !signal.aborted;
    }
    await pause(RETRY_MS);
  }
}

/** Keeps `noQuorum` current until `signal` aborts: without a leader there are no events to announce it. */
export async function watchQuorum(signal: AbortSignal): Promise<void> {
  while (!signal.aborted) {
    await pause(PROBE_MS);
    const response = await fetch("/v1/tariff", { signal }).catch(() => null);
    const problem = response?.ok === false ? await response.json().catch(() => null) : null;
    const lost = problem?.code === "not-fresh";
    if (noQuorum.peek() && response?.ok) publish(null);
    if (lost || response?.ok) noQuorum.value = lost;
  }
}
