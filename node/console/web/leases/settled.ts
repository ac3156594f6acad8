// Debouncing, so that typing does not send a request for each key.
import { useEffect, useState } from "preact/hooks";

const DEBOUNCE_MS = 200;

/** Returns `value` once it has stopped changing. It must be JSON data. */
export function useDebounced<T>(value: T): T {
  const json = JSON.stringify({ value });
  const [debounced, setDebounced] = useState(json);
  useEffect(() => {
    const timer = setTimeout(() => setDebounced(json), DEBOUNCE_MS);
    return () => clearTimeout(timer);
  }, [json]);
  return JSON.parse(debounced).value;
}
