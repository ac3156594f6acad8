// The typed client of the public API. The session is a cookie that scripts cannot read.
import { signal } from "@preact/signals";
import createClient from "openapi-fetch";
import type { components, paths } from "../../schema";
import { errorMessage, type Rejection } from "./errors";

export type Schemas = components["schemas"];

/** A problem document, or a request that got no response (status 0). */
export class ApiError extends Error {
  constructor(
    readonly status: number,
    readonly code: string,
    readonly detail: string,
    readonly rejection: Rejection = {},
  ) {
    super();
  }

  /** In the current language. */
  override get message(): string {
    return errorMessage(this.code, this.detail, this.rejection);
  }
}

/** Whether reads fall back to stale ones from this node, because a linearizable read failed with `not-fresh`. */
export const noQuorum = signal(false);
/** The last 401 error. */
export const sessionError = signal<ApiError | null>(null);

const ATTEMPTS = 3;

export function pause(ms: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, ms));
}

export function requestId(): string {
  const bytes = [...crypto.getRandomValues(new Uint8Array(8))];
  return `${Date.now()}-${bytes.map((byte) => byte.toString(16).padStart(2, "0")).join("")}`;
}

async function attempt(request: Request): Promise<Response> {
  const response = await fetch(request.clone()).catch((error: unknown) => {
    throw request.signal.aborted ? error : new ApiError(0, "unreachable", String(error));
  });
  if (response.ok) return response;
  const problem: Partial<Schemas["Problem"]> = await response.json().catch(() => ({}));
  const { code = "internal", detail = response.statusText, rejection } = problem;
  const error = new ApiError(response.status, code, detail, rejection ?? {});
  if (response.status === 401) sessionError.value = error;
  throw error;
}

async function read(request: Request): Promise<Response> {
  const url = new URL(request.url);
  url.searchParams.set("consistency", "stale");
  const stale = new Request(url, { headers: request.headers, signal: request.signal });
  if (noQuorum.peek()) return attempt(stale);
  return attempt(request).catch((error: unknown) => {
    if (!(error instanceof ApiError && error.code === "not-fresh")) throw error;
    noQuorum.value = true;
    return attempt(stale);
  });
}

/** Like `fetch`, but throws an `ApiError`. A write is repeated under one request id, so it takes effect once. */
export async function send(request: Request): Promise<Response> {
  request.headers.set("holdfast-csrf", "1");
  const isRead = request.method === "GET";
  if (!isRead && !request.headers.has("holdfast-request-id")) request.headers.set("holdfast-request-id", requestId());
  for (let attempts = 1; ;) {
    try {
      return await (isRead ? read(request) : attempt(request));
    } catch (error) {
      // A browser drops its requests when the network changes.
      const isTransient = error instanceof ApiError && (isRead ? [0] : [0, 503, 504]).includes(error.status);
      // A snapshot takes as long as its files need.
      const pending = isTransient && error.code === "snapshot-pending";
      if (!isTransient || (!pending && attempts === ATTEMPTS) || noQuorum.peek()) throw error;
      await pause(pending ? 500 : 500 * attempts++);
    }
  }
}

export const api = createClient<paths>({ fetch: send, querySerializer: { array: { style: "form", explode: false } } });

/** Returns the JSON body of a call, as in `await body(api.GET("/v1/nodes"))`. */
export async function body<T>(call: Promise<{ data?: T }>): Promise<Exclude<T, string>> {
  return (await call).data as Exclude<T, string>;
}
