// A lease's status and size at a glance.
import type { JSX } from "preact";
import type { Schemas } from "../api/client";
import { t } from "../text";
import { Badge, type Tone } from "../ui/layout";

export type LeaseView = Schemas["LeaseView"];

const TONES: Record<string, Tone> = {
  pending: "warn",
  placed: "busy",
  starting: "busy",
  active: "good",
  frozen: "bad",
  migrating: "warn",
  ending: "busy",
  failed: "bad",
  preempted: "warn",
  capped: "warn",
};

/** An ended lease shows why it ended. `active` reads "running", because the word also translates an account's status. */
export function LeaseStatus({ lease }: { lease: Pick<LeaseView, "status" | "end_reason"> }): JSX.Element {
  const status = (lease.status === "ended" && lease.end_reason) || lease.status;
  return <Badge tone={TONES[status] ?? "plain"}>{status === "active" ? "running" : status}</Badge>;
}

/** Such as `8 × H100`. */
export function gpus(lease: LeaseView): string {
  if (!lease.devices_min) return t("No GPU");
  const asked = lease.devices_max ? `${lease.devices_min}–${lease.devices_max}` : lease.devices_min;
  const count = lease.share_milli ? lease.share_milli / 1_000 : lease.devices || asked;
  return `${count} × ${lease.models.join(" / ").toUpperCase() || "GPU"}`;
}

/** The name of the workspace of which it is a start. */
export function workspaceOf({ mounts }: LeaseView): string | undefined {
  return mounts?.find(({ kind, writable }) => kind === "workspace" && writable)?.name;
}
