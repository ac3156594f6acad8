// The timeline chart: a swimlane for each placement, with outages across all of them.
import type { JSX } from "preact";
import { duration, time } from "../format";
import { t, word } from "../text";
import { abbreviateList } from "./describe";
import type { NodeName } from "./history";
import { type Activity, type Lane, type Outage, scale } from "./phases";

const LANES_MAX = 8;
const LEGEND: Activity[] = ["waiting", "starting", "running", "paused", "stopping"];
/** Percent of the axis between two checkpoint marks. */
const MARK_GAP = 1.2;

interface LanesProps {
  lanes: Lane[];
  outages: Outage[];
  now: number;
  name: NodeName;
}

function Track({ lane, now, x }: { lane: Lane; now: number; x: (at: number) => number }): JSX.Element {
  const marks = new Map(lane.checkpoints.map((mark) => [Math.round(x(mark.at) / MARK_GAP), mark]));
  return (
    <>
      {lane.phases.map(({ activity, from, until = now }) => (
        <span
          key={`${from}${activity}`}
          class={`phase ${activity}`}
          style={{ left: `${x(from)}%`, width: `${x(until) - x(from)}%` }}
          title={`${word(activity)} · ${time(from)} · ${duration(until - from)}`}
          hidden={from === until}
        >
          <span>
            <span class="activity">{word(activity)} · </span>
            {duration(until - from)}
          </span>
        </span>
      ))}
      {[...marks.values()].map(({ at, name }) => (
        <span
          key={at}
          class="mark"
          style={{ left: `${x(at)}%` }}
          title={`${t("Checkpoint {name}", { name })} · ${time(at)}`}
        />
      ))}
    </>
  );
}

export function Lanes({ lanes: all, outages, now, name }: LanesProps): JSX.Element {
  const lanes = all.slice(-LANES_MAX);
  const breaks = lanes.flatMap(({ phases }) => phases.flatMap(({ from, until = now }) => [from, until]));
  const [x, start, end] = [scale(breaks), Math.min(...breaks), Math.max(...breaks)];
  const title = ({ epoch, nodes }: Lane): string =>
    epoch ? abbreviateList(nodes.map((node) => name(node, true))) : t("In the queue");
  const bands = outages.filter(({ until = now }) => until > start);
  return (
    <figure class="timeline">
      <ol aria-label={t("Placements")}>
        {lanes.map((lane) => (
          <li key={lane.epoch}>
            <div class="lane-name">
              <strong>{title(lane)}</strong>
              {lane.epoch > 0 && <small class="muted">{t("Placement {epoch}", { epoch: lane.epoch })}</small>}
            </div>
            <div class="track" aria-hidden="true">
              {bands.map(({ cause, fault, until = now }) => (
                <span
                  key={cause.cursor}
                  class={`outage ${fault ? "bad" : "warn"}`}
                  style={{ left: `${x(cause.at_ms)}%`, width: `${x(until) - x(cause.at_ms)}%` }}
                />
              ))}
              <Track lane={lane} now={now} x={x} />
            </div>
          </li>
        ))}
      </ol>
      <div class="axis row spread muted">
        <small>{time(start)}</small>
        <small>{time(end)}</small>
      </div>
      <figcaption class="row muted">
        {LEGEND.map((activity) => (
          <small key={activity}>
            <span class={`phase ${activity}`} /> {word(activity)}
          </small>
        ))}
        <small>
          <span class="mark" /> {t("checkpoint")}
        </small>
        <small>{t("Short phases are drawn wider.")}</small>
        {all.length > lanes.length && <small>{t("Showing the last {count} placements.", { count: LANES_MAX })}</small>}
      </figcaption>
    </figure>
  );
}
