// The address within the console. It lives in the fragment, so every path outside /assets stays the API's.
import { signal } from "@preact/signals";

function current(): URL {
  return new URL(`http://console/${location.hash.replace(/^#?\/*/, "")}`);
}

/** Keeps the address across a visit to the identity provider, so that a link from an email still leads to its page. */
export function rememberAddress(): void {
  if (current().pathname !== "/") sessionStorage.setItem("address", location.hash);
}

const remembered = sessionStorage.getItem("address");
sessionStorage.removeItem("address");
if (remembered && !location.hash) history.replaceState(null, "", remembered);

export const address = signal(current());
addEventListener("hashchange", () => {
  address.value = current();
});

/** Returns an `href`, as in `link("/leases", { status: "active" })`. Empty parameters are left out. */
export function link(path: string, query: Record<string, string | undefined> = {}): string {
  const given = Object.entries(query).filter((pair): pair is [string, string] => Boolean(pair[1]));
  return `#${path}${given.length ? `?${new URLSearchParams(given)}` : ""}`;
}

export function parameter(name: string): string {
  return address.value.searchParams.get(name) ?? "";
}

/** Changes parameters without a history entry, so that a filtered view can be shared and reloaded. */
export function setParameters(changes: Record<string, string | undefined>): void {
  const { pathname, searchParams } = address.peek();
  history.replaceState(null, "", link(pathname, { ...Object.fromEntries(searchParams), ...changes }));
  address.value = current();
}
