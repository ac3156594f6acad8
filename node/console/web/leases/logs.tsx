// A lease's live output, from all its ranks and placements.
import type { JSX } from "preact";
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { ApiError, pause, type Schemas } from "../api/client";
import { ndjson } from "../api/live";
import { t } from "../text";
import { Card } from "../ui/layout";
import { Empty } from "../ui/states";
import { LINES_MAX, LogBuffer, type LogLine } from "./log-buffer";
import { RankField } from "./rank-field";
import type { LeaseView } from "./status";

/** A node sends an empty line every five seconds. */
const IDLE_TIMEOUT_MS = 12_000;
const RETRY_MS = 1_000;
const DRAW_MS = 100;
/** Lines to start with for each rank of a large gang. */
const TAIL_MIN = 20;

type Connection = "open" | "broken" | "done" | "gone";

interface Reader {
  buffer: LogBuffer;
  lease: () => LeaseView;
  rank: string;
  changed: (connection: Connection) => void;
}

async function follow({ buffer, lease, rank, changed }: Reader, signal: AbortSignal): Promise<void> {
  for (; !signal.aborted; await pause(RETRY_MS)) {
    const { id, members, status } = lease();
    const tail = Math.max(TAIL_MIN, Math.floor(LINES_MAX / ((!rank && members.length) || 1)));
    // On reconnecting, `tail` could skip lines that a rank without earlier output wrote in the meantime.
    const start = buffer.after ? `after=${buffer.after}` : `tail=${tail}`;
    const path = `/v1/leases/${id}/logs?follow=true&raw=true&${start}${rank && `&rank=${rank}`}`;
    try {
      for await (const record of ndjson<Schemas["LogLine"]>(path, signal, IDLE_TIMEOUT_MS)) {
        // Show a lease epoch as a placement, as the timeline does, so that it is not mistaken for a training epoch.
        const note = record.note?.replace(
          /^— epoch (\d+) on /,
          (_, epoch) => `— ${t("Placement {epoch}", { epoch })} · `,
        );
        buffer.add({ ...record, note });
        changed("open");
      }
      // A node that shuts down also ends the stream.
      if (status === "ended") return changed("done");
    } catch (error) {
      if (error instanceof ApiError && [404, 410].includes(error.status)) return changed("gone");
      changed("broken");
    }
  }
}

function useLog(lease: LeaseView, rank: string): { buffer: LogBuffer; connection: Connection } {
  const [state, setState] = useState({ buffer: new LogBuffer(), connection: "open" as Connection });
  const latest = useRef(lease);
  latest.current = lease;
  useEffect(() => {
    const [buffer, stop] = [new LogBuffer(), new AbortController()];
    let [connection, timer]: [Connection, number?] = ["open"];
    const draw = (): void => {
      timer = undefined;
      if (!stop.signal.aborted) setState({ buffer, connection });
    };
    const changed = (now: Connection): void => {
      connection = now;
      if (!timer) timer = setTimeout(draw, DRAW_MS);
    };
    draw();
    follow({ buffer, lease: () => latest.current, rank, changed }, stop.signal);
    return () => stop.abort();
  }, [rank]);
  return state;
}

/** Preact skips a node that it has rendered before, so only changed lines cost time. */
const rendered = new WeakMap<LogLine, { version: number; node: JSX.Element }>();

function row(line: LogLine): JSX.Element {
  const known = rendered.get(line);
  if (known?.version === line.version) return known.node;
  const node = (
    <div key={line.id} class={line.rank === undefined ? "note" : undefined} data-rank={line.rank}>
      {line.spans.map(({ text, look }) => (look ? <span class={look}>{text}</span> : text))}
    </div>
  );
  rendered.set(line, { version: line.version, node });
  return node;
}

export function Logs({ lease }: { lease: LeaseView }): JSX.Element {
  const [[rank, setRank], [following, setFollowing]] = [useState(""), useState(true)];
  const [{ buffer, connection }, box] = [useLog(lease, rank), useRef<HTMLDivElement>(null)];
  const drawnTop = useRef(0);
  useLayoutEffect(() => {
    if (following) box.current?.scrollTo(0, box.current.scrollHeight);
    drawnTop.current = box.current?.scrollTop ?? 0;
  });
  const scrolled = ({ currentTarget: { scrollTop, scrollHeight, clientHeight } }: { currentTarget: Element }): void => {
    if (Math.abs(scrollTop - drawnTop.current) > 1) setFollowing(scrollHeight - scrollTop - clientHeight < 8);
  };
  const hasLines = buffer.lines.length > 0;
  const actions = (
    <>
      <RankField lease={lease} label={t("Log rank")} value={rank} change={setRank} all />
      {hasLines && (
        <>
          <label class="row">
            <input type="checkbox" checked={following} onChange={() => setFollowing(!following)} />
            {t("Follow")}
          </label>
          <a
            class="button small"
            href={`/v1/leases/${lease.id}/logs${rank && `?rank=${rank}`}`}
            download={`${lease.id}.log`}
          >
            {t("Download logs")}
          </a>
        </>
      )}
    </>
  );
  const empty = {
    open: "No output yet.",
    broken: "Cannot read the logs. Retrying…",
    done: "No output.",
    gone: "The logs are no longer available.",
  } as const;
  return (
    <Card title={t("Logs")} actions={actions}>
      {hasLines ? (
        <div
          ref={box}
          class={buffer.lastRank && !rank ? "log ranks" : "log"}
          role="log"
          aria-label={t("Log output")}
          aria-live="off"
          // biome-ignore lint/a11y/noNoninteractiveTabindex: a region that scrolls must be reachable by keyboard
          tabIndex={0}
          onScroll={scrolled}
        >
          {buffer.lines.map(row)}
        </div>
      ) : (
        <Empty>{t(empty[connection])}</Empty>
      )}
      {hasLines && connection === "broken" && <p class="muted">{t(empty.broken)}</p>}
      {buffer.isPartial && (
        <p class="muted">{t("Earlier lines may be missing here. The download has all that the nodes keep.")}</p>
      )}
    </Card>
  );
}
