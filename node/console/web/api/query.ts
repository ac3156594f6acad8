// Hooks that keep a view's data current, and that run a user's action.
import { useEffect, useRef, useState } from "preact/hooks";
import { pause } from "./client";
import { type LiveEvent, subscribe } from "./live";

/** The least time between two loads of one query, which bounds the cost of a busy cluster. */
const RELOAD_GAP_MS = 250;
/** After this many loads without a break, as while an array runs short tasks, the longer gap applies. */
const [BURST_MAX, BUSY_GAP_MS] = [4, 1_000];

export interface Query<T> {
  /** The last result for the current key; it stays while a reload runs or fails. */
  data?: T;
  error?: Error;
  reload: () => void;
}

interface Refresh {
  /** Which events make the result outdated. */
  on?: (event: LiveEvent) => boolean;
  /** Also reload at this interval while the page is visible, for figures that change without an event. */
  everyMs?: number;
  /** Keep showing the previous key's result while the new one loads, as while typing a search. */
  keep?: boolean;
}

export function topics(...names: string[]): (event: LiveEvent) => boolean {
  return (event) => names.includes(event.topic);
}

/** Loads again whenever `key` changes; `load` must depend on nothing else that changes. */
export function useQuery<T>(key: unknown, load: () => Promise<T>, refresh: Refresh = {}): Query<T> {
  const id = JSON.stringify(key);
  const [state, setState] = useState<{ id?: string; data?: T; error?: Error }>({});
  const latest = useRef({ load, on: refresh.on, reload: () => {} });
  Object.assign(latest.current, { load, on: refresh.on });
  const { everyMs, keep } = refresh;
  useEffect(() => {
    let [alive, running, outdated] = [true, false, false];
    const reload = async (): Promise<void> => {
      outdated = true;
      if (running) return;
      running = true;
      for (let loads = 0; alive && outdated; await pause(++loads > BURST_MAX ? BUSY_GAP_MS : RELOAD_GAP_MS)) {
        outdated = false;
        try {
          const data = await latest.current.load();
          if (alive) setState({ id, data });
        } catch (error) {
          if (alive) setState((last) => ({ id, data: last.id === id ? last.data : undefined, error: error as Error }));
        }
      }
      running = false;
    };
    latest.current.reload = reload;
    reload();
    const unsubscribe = subscribe((event) => (!event || latest.current.on?.(event)) && reload());
    const timer = everyMs && setInterval(() => document.hidden || reload(), everyMs);
    return () => {
      alive = false;
      unsubscribe();
      clearInterval(timer);
    };
  }, [id, everyMs]);
  const current = state.id === id ? state : { data: keep ? state.data : undefined, error: undefined };
  return { data: current.data, error: current.error, reload: () => latest.current.reload() };
}

export interface Action {
  busy: boolean;
  error?: Error;
  /** Resolves to whether the action succeeded. */
  run: (work: () => Promise<unknown>) => Promise<boolean>;
}

export function useAction(): Action {
  const [state, setState] = useState<{ busy: boolean; error?: Error }>({ busy: false });
  const run = async (work: () => Promise<unknown>): Promise<boolean> => {
    setState({ busy: true });
    const error = await work().then(
      () => undefined,
      (error: Error) => error,
    );
    setState({ busy: false, error });
    return !error;
  };
  return { ...state, run };
}
