// A translated sentence for each event of a lease.
import { duration, gpuCount, money, rate } from "../format";
import { t, word } from "../text";

const NAMES_MAX = 3;

type Exit = string | { code?: number; signal?: number; "launch-failed"?: string };

/** The fields of lease events that the console reads. Each event has those of its own type only. */
export interface EventData {
  epoch: number;
  attempt: number;
  node: string;
  by: string;
  reason: string;
  step: number;
  devices: number;
  duration: number;
  exit: Exit;
  exit_code: number | null;
  meter: string;
  amount_micros: number;
  micros_per_hour: number;
  request: { devices_min: number; models: string[] };
  terms: { duration: number; plan: string };
  allocations: { node: string; devices: string[] }[];
  restore: { step: number } | null;
  checkpoint: { step: number; holders: string[] };
  cause: { cause: string; by?: string; reservation?: string };
}

interface Context {
  /** Names a node ID. */
  node?: (id: string) => string;
  /** Without it, sentences leave out amounts. */
  currency?: string;
  /** The name of the checkpoint that the event commits or resumes from. */
  checkpoint?: string | null;
  /** Replaces the end reason. */
  stopped?: string;
}

/** A checkpoint's name, or else its number. That may be a count or an epoch, so it is never called a step. */
export function checkpointLabel(number: number, name?: string | null): string {
  return name || `#${number}`;
}

/** Returns an event's type without the `holdfast.` prefix, and its data. */
export function unpack(event: { type: string; data: unknown }): [string, EventData] {
  return [event.type.replace(/^holdfast\./, ""), event.data as EventData];
}

/** Joins the first few names, and counts the rest. */
export function abbreviateList(names: string[]): string {
  const shown = names.slice(0, NAMES_MAX).join(", ");
  return names.length > NAMES_MAX
    ? t("{names} and {count} more", { names: shown, count: names.length - NAMES_MAX })
    : shown;
}

function exited(exit: Exit, node: string): string {
  if (exit === "out-of-memory") return t("Ran out of memory on {node}", { node });
  if (exit === "vanished") return t("The processes on {node} vanished", { node });
  if (exit === "not-started") return t("Never started on {node}", { node });
  if (typeof exit === "string") return t("Stopped on {node}", { node });
  if (exit.code !== undefined) return t("Exited with code {code} on {node}", { code: exit.code, node });
  if (exit.signal !== undefined) return t("Killed by signal {signal} on {node}", { signal: exit.signal, node });
  return t("Could not start on {node}: {reason}", { reason: exit["launch-failed"] ?? "", node });
}

function requested({ request, terms }: EventData): string {
  if (!request.devices_min) return t("Requested without a GPU for {time}", { time: duration(terms.duration) });
  const gpus = gpuCount(request.devices_min, request.models);
  return t("Requested {gpus} for {time} ({plan})", { gpus, time: duration(terms.duration), plan: word(terms.plan) });
}

function displaced({ cause }: EventData): string {
  const by = cause.by ?? cause.reservation;
  return by ? t("Preempted by {by}", { by }) : t("Stopping to change its size");
}

/** Returns `undefined` for an event that it does not know; a lease's history then has the server's sentence. */
export function describe(event: { type: string; data: unknown }, context: Context = {}): string | undefined {
  const [[type, data], { node: name = String, currency }] = [unpack(event), context];
  const { reason, attempt, step, by } = data;
  const node = data.node ? name(data.node) : "";
  const sentences: Record<string, () => string> = {
    "lease-requested": () => requested(data),
    "placement-deferred": () => t("Waiting: {reason}", { reason }),
    "placement-committed": () => {
      const nodes = abbreviateList(data.allocations.map(({ node }) => name(node)));
      const placed = currency
        ? t("Placed on {nodes} at {rate}", { nodes, rate: rate(data.micros_per_hour, currency) })
        : t("Placed on {nodes}", { nodes });
      const from = data.restore && checkpointLabel(data.restore.step, context.checkpoint);
      return from ? t("{placed}, resuming from {name}", { placed, name: from }) : placed;
    },
    "allocation-prepared": () => t("{node} is ready to start", { node }),
    "start-accepted": () => t("All nodes are ready for attempt {attempt}", { attempt }),
    "allocation-started": () => t("Started on {node}", { node }),
    "lease-activated": () => t(data.epoch > 1 || attempt > 1 ? "Running again" : "Running; billing started"),
    "lease-frozen": () => t("{node} is unreachable; billing paused", { node }),
    "lease-thawed": () => t("{node} is reachable again", { node }),
    "allocation-exited": () => exited(data.exit, node),
    "attempt-ended": () => t("Attempt {attempt} ended", { attempt }),
    "lease-migrating": () => t("Interrupted: {reason}", { reason }),
    "lease-evicted": () => t("Evicted by a drain of {node}", { node }),
    "lease-preempted": () => t("Preempted by {by}", { by }),
    "lease-displaced": () => displaced(data),
    "lease-resized": () => t("Size limit set to {count} GPUs", { count: data.devices }),
    "lease-renewed": () => t("Extended to {time} in total", { time: duration(data.duration) }),
    "lease-ending": () => t("Stopping: {reason}", { reason: word(context.stopped ?? reason) }),
    "allocation-ended": () => t("Its resources on {node} were freed", { node }),
    "lease-ended": () =>
      data.exit_code === null
        ? t("Ended: {reason}", { reason: word(context.stopped ?? reason) })
        : t("Ended: {reason}, exit code {code}", { reason: word(context.stopped ?? reason), code: data.exit_code }),
    "lease-charged": () =>
      currency ? t("Charged {amount}", { amount: money(data.amount_micros, currency) }) : t("Charged"),
    "checkpoint-committed": () =>
      t("Checkpoint stored on {nodes}: {name}", {
        name: checkpointLabel(data.checkpoint.step, context.checkpoint),
        nodes: abbreviateList(data.checkpoint.holders.map((holder) => name(holder))),
      }),
    "checkpoint-passed-over": () =>
      step
        ? t("Checkpoint {name} was not saved: {reason}", { name: checkpointLabel(step), reason })
        : t("Warning: {reason}", { reason }),
  };
  return sentences[type]?.();
}
