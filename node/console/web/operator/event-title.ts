// Display titles for events. The keys are the stored event types and field names.
import type { Schemas } from "../api/client";
import { kindTitle } from "../billing/parts";
import { money } from "../format";
import { type Text, t, word } from "../text";
import { eventName } from "./inventory";

/** Types that do not read well as they are spelled. */
const TYPES: Record<string, Text> = {
  "account-set": "Account changed",
  "allocation-ended": "Resources freed",
  "allocation-exited": "Workload exited",
  "allocation-prepared": "Workload prepared",
  "allocation-started": "Workload started",
  annotated: "Note added",
  "checkpoint-committed": "Checkpoint stored",
  "checkpoint-passed-over": "Checkpoint skipped",
  "clock-suspected": "Clock skew detected",
  "device-graded": "GPU health changed",
  "fields-set": "Settings changed",
  "health-warned": "Health warning",
  "lease-activated": "Lease running",
  "lease-conditioned": "Lease constraints set",
  "lease-frozen": "Lease paused",
  "lease-thawed": "Lease resumed",
  "ledger-posted": "Ledger entry",
  "machine-level-raised": "Cluster version raised",
  "node-quieted": "Node downtime announced",
  "placement-committed": "Lease placed",
  "placement-deferred": "Lease waiting",
  "policy-set": "Billing rules changed",
  "request-refused": "Request rejected",
  "request-unchanged": "Request changed nothing",
  "reservation-conditioned": "Reservation constraints set",
  "rollup-reported": "GPU readings reported",
  "silence-ended": "Cluster outage ended",
  "spend-alerted": "Spending alert",
  "start-accepted": "All nodes ready",
  "tariff-set": "Prices changed",
  "tenant-set": "Tenant saved",
};

/** What a `fields-set` event did, by the first of these fields that it has. */
const FIELDS: Record<string, Text> = {
  application: "Sign-up updated",
  membership: "Member updated",
  payment: "Online payment updated",
  mail: "Email queued",
  storefront: "Storefront changed",
  contact: "Email settings changed",
  secret: "Secret changed",
  ssh_key: "SSH key changed",
  maintenance: "Maintenance updated",
  notice: "Stop notice updated",
  waive_fee: "Cancellation fee waived",
  volume: "Volume updated",
  volume_status: "Volume updated",
  checks: "GPU checks reported",
  host: "Host details reported",
  progress: "Progress reported",
  run_time: "Run time reported",
  checkpoints: "Stored files updated",
  gate: "Array or dependency updated",
  gate_failure: "Array or dependency updated",
  job: "Job options set",
  shared: "Sharing changed",
  owner: "Owner recorded",
};

export function typeTitle(type: string): string {
  return word(TYPES[type] ?? type.charAt(0).toUpperCase() + type.slice(1).replaceAll("-", " "));
}

interface Data {
  cordoned?: boolean;
  fields?: object;
  kind: Schemas["EntryKind"];
  amount_micros: number;
  item: { currency: string };
}

export function eventTitle(event: { type: string; data: unknown }): string {
  const [type, { cordoned, fields = {}, kind, amount_micros, item }] = [eventName(event), event.data as Data];
  if (type === "ledger-posted") return `${kindTitle(kind)} · ${money(Math.abs(amount_micros), item.currency)}`;
  if (cordoned === false) return t("Uncordoned");
  const field = Object.entries(FIELDS).find(([name]) => name in fields);
  return field ? t(field[1]) : typeTitle(type);
}
