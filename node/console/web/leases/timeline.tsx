// What happened to a lease: a chart of its placements, a summary of each outage, and its events.
import type { JSX } from "preact";
import { useMemo, useState } from "preact/hooks";
import { duration, time } from "../format";
import { reworded, t } from "../text";
import { Card } from "../ui/layout";
import { Empty } from "../ui/states";
import { abbreviateList, unpack } from "./describe";
import { type Line, type NodeName, sentence } from "./history";
import { Lanes } from "./lanes";
import { fold, type Lane, type Outage, sameNodes } from "./phases";
import { type LeaseView, stopReason } from "./status";
import "./timeline.css";

const OUTAGES_MAX = 3;
const EVENTS_STEP = 50;
/** Events that every start has, most of them once for each node. */
const ROUTINE = /\.(allocation-(prepared|started|ended)|start-accepted|attempt-ended)$/;
const TONES: [RegExp, string][] = [
  [/frozen|passed-over/, "bad"],
  [/migrating|deferred|preempted|evicted|displaced/, "warn"],
  [/activated|thawed/, "good"],
  [/committed/, "busy"],
];

interface TimelineProps {
  lease: LeaseView;
  lines: Line[];
  name: NodeName;
}

function Recovery({
  outage,
  now,
  lease,
  name,
}: Omit<TimelineProps, "lines"> & { outage: Outage; now: number }): JSX.Element {
  const { cause, fault, left, resumed, until } = outage;
  const length = { time: duration((until ?? now) - cause.at_ms) };
  const differingNodes = (lane: Lane, other: Lane): string => {
    const changed = lane.nodes.filter((node) => !other.nodes.includes(node));
    return abbreviateList((changed.length ? changed : lane.nodes).map((node) => name(node, true)));
  };
  const moved = resumed &&
    resumed !== left && { from: differingNodes(left, resumed), to: differingNodes(resumed, left) };
  const headline = (): string => {
    if (!moved) return sentence(cause, name, lease.currency);
    if (sameNodes(left, resumed)) return t("Restarted on {nodes}", { nodes: moved.to });
    return t(fault ? "Failover from {from} to {to}" : "Moved from {from} to {to}", moved);
  };
  const outcome = (): string => {
    if (!resumed) return t(until ? "Ended after {time} without running again." : "Not running for {time}.", length);
    return t(fault ? "Running again {time} after the failure was detected." : "Running again after {time}.", length);
  };
  const restored = moved ? resumed.restored : undefined;
  return (
    <li class={`callout ${resumed ? "good" : "bad"}`}>
      <p class="row spread">
        <strong>{headline()}</strong>
        <span class="muted">{time(cause.at_ms)}</span>
      </p>
      <p>
        {outcome()} {restored && t("Resumed from {name}.", { name: restored })}
      </p>
    </li>
  );
}

/** The server's sentence has what these events lack: the memory limit, and the cause of a forced stop. */
function advice({ event, text }: Line): string | false {
  const [type, { reason, exit }] = unpack(event);
  return (
    (exit === "out-of-memory" || (type === "lease-ended" && !text.startsWith(`ended: ${reason}`))) && reworded(text)
  );
}

function EventList({ lease, lines, name }: TimelineProps): JSX.Element {
  const [[routine, setRoutine], [count, setCount]] = [useState(false), useState(EVENTS_STEP)];
  const isCheckpoint = (line?: Line): boolean => line?.event.type === "holdfast.checkpoint-committed";
  // Of consecutive checkpoints, only the newest matters.
  const chosen = routine
    ? lines
    : lines
        .filter(({ event }) => !ROUTINE.test(event.type))
        .filter((line, at, all) => !(isCheckpoint(line) && isCheckpoint(all[at + 1])));
  return (
    <div class="lease-events">
      <div class="row spread">
        <h3>{t("Events")}</h3>
        <label class="row">
          <input type="checkbox" checked={routine} onChange={() => setRoutine(!routine)} />
          {t("Show every step")}
        </label>
      </div>
      {/* biome-ignore lint/a11y/noNoninteractiveTabindex: a region that scrolls must be reachable by keyboard */}
      <ol aria-label={t("Lease events")} tabIndex={0}>
        {chosen
          .slice(-count)
          .reverse()
          .map((line) => (
            <li key={line.cursor} class={TONES.find(([types]) => types.test(line.event.type))?.[1]}>
              <time class="muted" dateTime={line.event.time}>
                {time(line.at_ms)}
              </time>
              <span>
                {sentence(line, name, lease.currency, stopReason(lease))}
                {advice(line) && !(lease.notice && line.event.type.endsWith("lease-ended")) && (
                  <small class="muted">{advice(line)}</small>
                )}
              </span>
            </li>
          ))}
        {chosen.length > count && (
          <li>
            <button type="button" class="small" onClick={() => setCount(count + EVENTS_STEP)}>
              {t("Show older events")}
            </button>
          </li>
        )}
      </ol>
    </div>
  );
}

export function Timeline({ lease, lines, name }: TimelineProps): JSX.Element {
  const { lanes, outages } = useMemo(() => fold(lines), [lines]);
  const now = Math.max(lease.as_of_ms ?? 0, lines.at(-1)?.at_ms ?? 0);
  const drawn = lanes.filter(({ phases }) => phases.length);
  return (
    <Card title={t("Timeline")}>
      {drawn.length ? (
        <Lanes lanes={drawn} outages={outages} now={now} name={name} />
      ) : (
        <Empty>{t("The events of this lease have expired.")}</Empty>
      )}
      {outages.length > 0 && (
        <ul class="recoveries" aria-label={t("Interruptions")}>
          {outages
            .slice(-OUTAGES_MAX)
            .reverse()
            .map((outage) => (
              <Recovery key={outage.cause.cursor} outage={outage} now={now} lease={lease} name={name} />
            ))}
        </ul>
      )}
      <EventList lease={lease} lines={lines} name={name} />
    </Card>
  );
}
