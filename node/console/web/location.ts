// Hash routing. The console's URL is in the fragment, so every path outside /assets belongs to the API.
import { signal } from "@preact/signals";

function current(): URL {
  return new URL(`http://console/${location.hash.replace(/^#?\/*/, "")}`);
}

/** Keeps the URL across a visit to the identity provider, so that a link from an email still leads to its page. */
export function rememberUrl(): void {
  if (current().pathname !== "/") continueAt(location.hash);
}

/** Opens this `href` after a visit to the identity provider. */
export function continueAt(href: string): void {
  sessionStorage.setItem("address", href);
}

const remembered = sessionStorage.getItem("address");
sessionStorage.removeItem("address");
if (remembered && !location.hash) history.replaceState(null, "", remembered);

export const currentUrl = signal(current());
addEventListener("hashchange", () => {
  currentUrl.value = current();
});

/** Returns an `href`, as in `link("/leases", { status: "active" })`. Empty parameters are left out. */
export function link(path: string, query: Record<string, string | undefined> = {}): string {
  const given = Object.entries(query).filter((pair): pair is [string, string] => Boolean(pair[1]));
  return `#${path}${given.length ? `?${new URLSearchParams(given)}` : ""}`;
}

export function parameter(name: string): string {
  return currentUrl.value.searchParams.get(name) ?? "";
}

/** Changes parameters without a history entry, so that a filtered view can be shared and reloaded. */
export function setParameters(changes: Record<string, string | undefined>): void {
  const { pathname, searchParams } = currentUrl.peek();
  history.replaceState(null, "", link(pathname, { ...Object.fromEntries(searchParams), ...changes }));
  currentUrl.value = current();
}
