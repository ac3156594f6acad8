// Keeps a second click from buying twice.
import { useRef } from "preact/hooks";
import { ApiError, requestId } from "../api/client";

type Named<T> = {
  body: T;
  params: { header: { "Holdfast-Request-Id": string } };
};

type Once<T> = <R>(key: unknown, body: T, post: (request: Named<T>) => Promise<R>) => Promise<R>;

/** Returns a function that sends a request. While an outcome is unknown, the same key repeats the same request. */
export function useOnce<T>(): Once<T> {
  const open = useRef<{ key: string; request: Named<T> }>();
  return async (given, body, post) => {
    const key = JSON.stringify(given);
    if (open.current?.key !== key)
      open.current = { key, request: { body, params: { header: { "Holdfast-Request-Id": requestId() } } } };
    try {
      const result = await post(open.current.request);
      open.current = undefined;
      return result;
    } catch (error) {
      if (error instanceof ApiError && [400, 402, 403, 409, 410, 422].includes(error.status)) open.current = undefined;
      throw error;
    }
  };
}
