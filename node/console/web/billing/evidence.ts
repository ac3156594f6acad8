// Finds the events of the log that a ledger entry was derived from.
import { ApiError, api, body, type Schemas } from "../api/client";
import { VERSION } from "../api/live";

export interface Evidence {
  event: Schemas["CloudEvent"];
  /** Its description in the lease's history. */
  text?: string;
}

function split(position: string): [index: number, offset: number] {
  const [index, offset] = position.split(".");
  return [Number(index), Number(offset ?? 0)];
}

function compare(one: string, other: string): number {
  const [[index, offset], [otherIndex, otherOffset]] = [split(one), split(other)];
  return index - otherIndex || offset - otherOffset;
}

/** Events expire before invoices do, so 404 and 410 are expected. */
function ignoreExpired(error: unknown): undefined {
  if (error instanceof ApiError && [404, 410].includes(error.status)) return undefined;
  throw error;
}

async function eventAt(position: string): Promise<Evidence[]> {
  const [index, offset] = split(position);
  const query = { after: offset ? `${index}.${offset - 1}` : `${index - 1}`, limit: 1, version: VERSION };
  const headers = { accept: "application/json" };
  const page = await body(api.GET("/v1/events", { params: { query }, headers })).catch(ignoreExpired);
  return (page?.events ?? []).filter((event) => event.id === position).map((event) => ({ event }));
}

/** A lease's history from `from` through `through`, preceded by the placement that set its rate. */
async function history(lease: string, from: string, through?: string | null): Promise<Evidence[]> {
  let lines: Schemas["HistoryLine"][] = [];
  for (let after: string | undefined; !after || !through || compare(after, through) < 0;) {
    const params = { path: { lease }, query: { after } };
    const page = await body(api.GET("/v1/leases/{lease}/events", { params })).catch(ignoreExpired);
    if (!page || page.next === after) break;
    lines = lines.concat(page.lines);
    after = page.next;
  }
  const placement = lines.findLast(
    ({ event }) => event.type === "holdfast.placement-committed" && compare(event.id, from) < 0,
  );
  const isWithin = (at: string): boolean => compare(at, from) >= 0 && (!through || compare(at, through) <= 0);
  return lines.filter((line) => line === placement || isWithin(line.cursor));
}

/** Returns the retained events behind an entry, in log order. */
export async function evidence(entry: Schemas["BillEntry"], lease?: string | null): Promise<Evidence[]> {
  const { opened_at, posted_at } = entry;
  const from = opened_at ?? posted_at;
  const fromHistory = lease && from ? await history(lease, from, posted_at) : [];
  // A history leaves out postings to the ledger.
  const missing = [...new Set([opened_at, posted_at])].filter((at) =>
    fromHistory.every(({ event }) => event.id !== at),
  );
  const others = await Promise.all(missing.map((at) => (at ? eventAt(at) : [])));
  return [...fromHistory, ...others.flat()].sort((one, other) => compare(one.event.id, other.event.id));
}
