// Folds a lease's events into what the timeline draws.
import { runningTotal } from "../format";
import { checkpointLabel, unpack } from "./describe";
import type { Line } from "./history";

/** Stored format: only the reason of `lease-migrating` distinguishes a failover from a planned move. */
const NODE_LOST = / is lost$/;

export type Activity = "waiting" | "starting" | "running" | "paused" | "stopping";

export interface Phase {
  activity: Activity;
  from: number;
  /** Absent while it lasts. */
  until?: number;
}

/** A swimlane of the timeline: one placement, or with epoch 0 the wait for the first. */
export interface Lane {
  epoch: number;
  nodes: string[];
  /** The checkpoint that it resumed from. */
  restored?: string;
  phases: Phase[];
  checkpoints: { at: number; name: string }[];
}

/** A period in which a previously running lease was not running. */
export interface Outage {
  cause: Line;
  /** A node failed, as opposed to a planned move or the workload's own failure. */
  fault: boolean;
  /** The placement that was interrupted. */
  left: Lane;
  until?: number;
  /** Absent if the lease has not run since. */
  resumed?: Lane;
}

const ACTIVITY_AFTER: Record<string, Activity | undefined> = {
  "lease-requested": "waiting",
  "placement-committed": "starting",
  "lease-activated": "running",
  "lease-thawed": "running",
  "lease-frozen": "paused",
  "attempt-ended": "paused",
  "lease-migrating": "paused",
  "lease-ending": "stopping",
};

export function fold(lines: Line[]): { lanes: Lane[]; outages: Outage[] } {
  let lane: Lane = { epoch: 0, nodes: [], phases: [], checkpoints: [] };
  const [lanes, outages] = [[lane], [] as Outage[]];
  /** The workload still exists, so that it can thaw. */
  let started = false;
  let [phase, outage]: [Phase?, Outage?] = [];
  for (const line of lines) {
    const [[type, data], at] = [unpack(line.event), line.at_ms];
    if (type === "checkpoint-committed")
      lane.checkpoints.push({ at, name: checkpointLabel(data.checkpoint.step, line.checkpoint) });
    if (["lease-activated", "placement-committed", "attempt-ended"].includes(type))
      started = type === "lease-activated";
    const activity = ACTIVITY_AFTER[type];
    // `lease-thawed` comes when a gang's last node is back, even if its workload is gone. Stopping is final.
    const resumes = type !== "lease-thawed" || started;
    if (type !== "lease-ended" && (!activity || !resumes || phase?.activity === "stopping")) continue;
    if (activity === "paused" && phase?.activity === "running") {
      outage = { cause: line, fault: false, left: lane };
      outages.push(outage);
    }
    if (outage && (type === "lease-frozen" || (type === "lease-migrating" && NODE_LOST.test(data.reason))))
      outage.fault = true;
    if (outage && activity !== "paused" && activity !== "starting") {
      Object.assign(outage, { until: at, resumed: activity === "running" ? lane : undefined });
      outage = undefined;
    }
    if (type === "placement-committed") {
      const nodes = data.allocations.map(({ node }) => node);
      const restored = data.restore ? checkpointLabel(data.restore.step, line.checkpoint) : undefined;
      lane = { epoch: data.epoch, nodes, restored, phases: [], checkpoints: [] };
      lanes.push(lane);
    } else if (activity === phase?.activity) continue;
    if (phase) phase.until = at;
    phase = activity && { activity, from: at };
    if (phase) lane.phases.push(phase);
  }
  // The last attempt of every lease ends just before the lease does.
  const interrupts = ({ cause, until, resumed }: Outage): boolean =>
    Boolean(resumed) || until === undefined || !cause.event.type.endsWith("attempt-ended");
  return { lanes, outages: outages.filter(interrupts) };
}

/** Rounds the running total of the charges, so that each has the same amount as on the bill. */
export function roundCharges(lines: Line[], currency: string): Line[] {
  const add = runningTotal(currency);
  return lines.map((line) => {
    const [type, data] = unpack(line.event);
    if (type !== "lease-charged" || !currency) return line;
    return {
      ...line,
      event: Object.assign({}, line.event, { data: { ...data, amount_micros: add(data.amount_micros) } }),
    };
  });
}

/** Whether two placements have the same nodes, in any order. */
export function sameNodes(one: Lane, other: Lane): boolean {
  return one.nodes.length === other.nodes.length && one.nodes.every((node) => other.nodes.includes(node));
}

/** The least share of the axis for one interval: a failover of seconds must show in a lease of days. */
const SHARE_MIN = 0.06;

/** Returns a function from a time to its percentage of the axis, which is linear between two `breaks`. */
export function scale(breaks: number[]): (at: number) => number {
  const times = [...new Set(breaks)].sort((a, b) => a - b);
  const length = (times.at(-1) ?? 0) - (times[0] ?? 0);
  const intervals = times.slice(1).map((until, index) => {
    const from = times[index] ?? until;
    return { from, until, width: Math.max((until - from) / length, SHARE_MIN) };
  });
  const position = (at: number): number =>
    intervals.reduce(
      (sum, { from, until, width }) => sum + width * Math.min(1, Math.max(0, (at - from) / (until - from))),
      0,
    );
  const whole = position(Number.POSITIVE_INFINITY) || 1;
  return (at) => (100 * position(at)) / whole;
}
