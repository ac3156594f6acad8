// Debouncing, so that typing does not send a request for each key.
import { useEffect, useState } from "preact/hooks";

const SETTLE_MS = 200;

/** Returns `value` once it has stopped changing. It must be JSON data. */
export function useSettled<T>(value: T): T {
  const json = JSON.stringify({ value });
  const [settled, setSettled] = useState(json);
  useEffect(() => {
    const timer = setTimeout(() => setSettled(json), SETTLE_MS);
    return () => clearTimeout(timer);
  }, [json]);
  return JSON.parse(settled).value;
}
