// Reuses a request ID across retries, so that a second click cannot buy twice.
import { useRef } from "preact/hooks";
import { ApiError, requestId } from "../api/client";

type RequestWithId<T> = {
  body: T;
  params: { header: { "Holdfast-Request-Id": string } };
};

type SendOnce<T> = <R>(key: unknown, body: T, post: (request: RequestWithId<T>) => Promise<R>) => Promise<R>;

/** Returns a function that sends a request. While an outcome is unknown, the same key repeats the same request. */
export function useIdempotentRequest<T>(): SendOnce<T> {
  const pending = useRef<{ key: string; request: RequestWithId<T> } | undefined>(undefined);
  return async (given, body, post) => {
    const key = JSON.stringify(given);
    if (pending.current?.key !== key)
      pending.current = { key, request: { body, params: { header: { "Holdfast-Request-Id": requestId() } } } };
    try {
      const result = await post(pending.current.request);
      pending.current = undefined;
      return result;
    } catch (error) {
      // After a definite rejection, the next attempt is a new request.
      if (error instanceof ApiError && [400, 402, 403, 409, 410, 422].includes(error.status))
        pending.current = undefined;
      throw error;
    }
  };
}
