// Roving tabindex: the links of a table or list are one tab stop, and the arrow keys move between them.
import type { RefObject } from "preact";
import { useLayoutEffect } from "preact/hooks";

function links(within: Element): HTMLAnchorElement[] {
  return [...within.querySelectorAll("a")];
}

/** Rows wrap like tiles, so the row below is the next one with the same left edge, or failing that the next one. */
function vertical(table: Element, from: HTMLAnchorElement, down: boolean): HTMLAnchorElement | undefined {
  const row = from.closest("tr, li");
  if (!row) return undefined;
  const rows = [...table.querySelectorAll("tr, li")].filter((row) => row.querySelector("a"));
  if (!down) rows.reverse();
  const ahead = rows.slice(rows.indexOf(row) + 1);
  const { left } = row.getBoundingClientRect();
  const next = ahead.find((other) => Math.abs(other.getBoundingClientRect().left - left) < 1) ?? ahead[0];
  return next && (links(next)[links(row).indexOf(from)] ?? links(next).at(-1));
}

function move(table: Element, event: KeyboardEvent): void {
  const from = event.target;
  if (!(from instanceof HTMLAnchorElement) || event.altKey || event.metaKey) return;
  const all = links(table);
  const targets: Record<string, () => HTMLAnchorElement | undefined> = {
    ArrowLeft: () => all[all.indexOf(from) - 1],
    ArrowRight: () => all[all.indexOf(from) + 1],
    ArrowUp: () => vertical(table, from, false),
    ArrowDown: () => vertical(table, from, true),
    Home: () => all[0],
    End: () => all.at(-1),
  };
  const target = targets[event.key];
  if (!target) return;
  event.preventDefault();
  target()?.focus();
}

/** The links must be rendered with `tabIndex={-1}`. The DOM is updated directly, to avoid a render per key. */
export function useRovingTabIndex(table: RefObject<HTMLElement | null>): void {
  useLayoutEffect(() => {
    const element = table.current;
    if (!element) return;
    const stop = (): Element | null => element.querySelector("a[tabindex='0']");
    if (!stop()) element.querySelector("a")?.setAttribute("tabindex", "0");
    const follow = ({ target }: FocusEvent): void => {
      if (!(target instanceof HTMLAnchorElement)) return;
      stop()?.setAttribute("tabindex", "-1");
      target.tabIndex = 0;
    };
    const listening = new AbortController();
    element.addEventListener("focusin", follow, { signal: listening.signal });
    element.addEventListener("keydown", (event) => move(element, event), { signal: listening.signal });
    return () => listening.abort();
  });
}
