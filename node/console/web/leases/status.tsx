// A lease's status and size at a glance.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { Progress } from "../arrays/progress";
import { gpuCount } from "../format";
import { type Text, t, word } from "../text";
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

const STOP_REASONS: Record<string, Text> = {
  funds: "out of funds",
  budget: "over budget",
  storage: "over storage quota",
  suspended: "account suspended",
  closed: "account closed",
};

const CAUSES = {
  funds: "the account has run out of funds",
  budget: "the budget is used up",
  suspended: "the account is suspended",
  closed: "the account is closed",
  "price-ceiling": "the spot price is above its limit",
  reclaimed: "its GPUs are needed for another lease",
  storage: "the storage quota is exceeded",
  preparation: "too much time was spent pulling images and inputs",
} as const;

export function stopCause({ cause }: NonNullable<LeaseView["notice"]>): string {
  return word(CAUSES[cause] ?? cause);
}

type Status = Pick<LeaseView, "id" | "status" | "end_reason" | "notice" | "cap_micros">;

/** The account limit or status that stopped a lease, if any. `end_reason` says only `capped` or `released`. */
export function stopReason({ end_reason, notice, cap_micros }: Status): Text | undefined {
  if (end_reason && notice) return STOP_REASONS[notice.cause];
  // An archived lease has no notice any more.
  return end_reason === "capped" && !cap_micros ? "account limit" : undefined;
}

/** Fetches the lease, because list responses omit its stop `notice`. */
function Capped({ lease }: { lease: Status }): JSX.Element {
  const { data } = useQuery(lease.id, () =>
    body(api.GET("/v1/leases/{lease}", { params: { path: { lease: lease.id } } })),
  );
  return <Badge tone="warn">{stopReason(data ?? lease) ?? "capped"}</Badge>;
}

/** An ended lease shows why it ended. `active` reads "running", because the word also translates an account's status. */
export function LeaseStatus({ lease }: { lease: Status }): JSX.Element {
  const status = (lease.status === "ended" && lease.end_reason) || lease.status;
  if (status === "capped" && !lease.notice) return <Capped lease={lease} />;
  const stopped = lease.status === "ended" && stopReason(lease);
  return <Badge tone={TONES[status] ?? "plain"}>{stopped || (status === "active" ? "running" : status)}</Badge>;
}

/** For a list, in which an array is one row. */
export function StatusCell({ lease }: { lease: LeaseView }): JSX.Element {
  return (
    <>
      <LeaseStatus lease={lease} />
      {lease.array && <Progress array={lease.array} />}
    </>
  );
}

/** Such as `8 × H100`. */
export function gpus(lease: LeaseView): string {
  if (!lease.devices_min) return t("No GPU");
  const requested = lease.devices_max ? `${lease.devices_min}–${lease.devices_max}` : lease.devices_min;
  const count = lease.share_milli ? lease.share_milli / 1_000 : (!lease.array && lease.devices) || requested;
  const gpus = gpuCount(count, lease.models);
  return lease.array ? t("{gpus} per task", { gpus }) : gpus;
}

/** A lease on a reservation is recorded as on demand, at a rate of zero. */
export function planName({ plan, reservation }: LeaseView): string {
  return word(reservation ? "reserved" : plan === "on-demand" ? "on demand" : plan);
}

/** The name of the workspace that the lease runs, if any. */
export function workspaceOf({ mounts }: LeaseView): string | undefined {
  return mounts?.find(({ kind, writable }) => kind === "workspace" && writable)?.name;
}
