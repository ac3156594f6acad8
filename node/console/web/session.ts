// Who is signed in.
import { signal } from "@preact/signals";
import type { Schemas } from "./api/client";

export const session = signal<Schemas["Session"] | null>(null);

export function isOperator(): boolean {
  return session.value?.role === "operator";
}

/** Whether the session may create and change leases. */
export function mayRent(): boolean {
  return isOperator() || session.value?.role === "tenant";
}

/** Whether the session sees every tenant. */
export function seesAll(): boolean {
  return isOperator() || !session.value?.tenant;
}
