// A lease's events, and the names of the nodes in them.
import { useRef } from "preact/hooks";
import { api, body, type Schemas } from "../api/client";
import type { LiveEvent } from "../api/live";
import { type Query, useQuery } from "../api/query";
import { reworded, t } from "../text";
import { describe } from "./describe";
import { roundCharges } from "./phases";
import type { LeaseView } from "./status";

export type Line = Schemas["HistoryLine"];

/** Returns a node's name, or with `zone` its name and zone. */
export type NodeName = (id: string, zone?: boolean) => string;

export function isLeaseEvent(lease: string): (event: LiveEvent) => boolean {
  return ({ subject }) => subject === lease;
}

/** Each reload fetches only the events that are new. */
export function useHistory(lease: string, currency: string): Query<Line[]> {
  const known = useRef<{ lines: Line[]; after?: string }>({ lines: [] });
  const load = async (): Promise<Line[]> => {
    for (;;) {
      const { lines, after } = known.current;
      const page = await body(api.GET("/v1/leases/{lease}/events", { params: { path: { lease }, query: { after } } }));
      if (page.next === after) return roundCharges(lines, currency);
      known.current = { lines: lines.concat(page.lines), after: page.next };
    }
  };
  return useQuery(lease, load, { on: isLeaseEvent(lease) });
}

export function useNodeNames(lease: LeaseView): NodeName {
  const { data } = useQuery(lease.epoch, () => body(api.GET("/v1/nodes")), { keep: true });
  return (id, zone) => {
    const known = lease.members.find(({ node }) => node === id) ?? data?.nodes.find((node) => node.id === id);
    if (!known) return id;
    return zone ? t("{node} (zone {zone})", { node: known.label, zone: known.zone }) : known.label;
  };
}

/** API format: this prefix precedes the readable form of an interruption's reason. The event has the raw one. */
const INTERRUPTED = "interrupted: ";

export function sentence(line: Line, node: NodeName, currency: string, stopped?: string): string {
  if (line.text.startsWith(INTERRUPTED))
    return t("Interrupted: {reason}", { reason: line.text.slice(INTERRUPTED.length) });
  return describe(line.event, { node, currency, stopped, checkpoint: line.checkpoint }) ?? reworded(line.text);
}
