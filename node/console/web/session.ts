// Who is signed in.
import { signal } from "@preact/signals";
import type { Schemas } from "./api/client";

export const session = signal<Schemas["Session"] | null>(null);

export function isOperator(): boolean {
  return session.value?.role === "operator";
}

/** Whether the session manages only its own resources and shared ones. */
export function isMember(): boolean {
  return session.value?.role === "member";
}

/** Whether the session administers its tenant, or as an operator every tenant. */
export function isAdmin(): boolean {
  return isOperator() || session.value?.role === "tenant";
}

/** Whether the session may create and change leases. */
export function mayRent(): boolean {
  return isAdmin() || isMember();
}

/** Whether the session may share or delete what `owner` has created. */
export function mayManage(owner: string | null | undefined): boolean {
  return isAdmin() || (isMember() && owner === session.value?.user);
}

/** Whether the session sees every tenant. */
export function seesAllTenants(): boolean {
  return isOperator() || !session.value?.tenant;
}
