// A lease's bill, with the events behind each charge.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { type Query, useQuery } from "../api/query";
import { kindTitle } from "../billing/parts";
import { duration, money, rate, round, runningTotal, time } from "../format";
import { type Text, t, word } from "../text";
import { Card } from "../ui/layout";
import { Loaded } from "../ui/states";
import { Table } from "../ui/table";
import { isLeaseEvent, type Line, type NodeName, sentence } from "./history";

const REFRESH_MS = 5_000;

const METERS: Record<string, Text> = {
  "device-time": "GPU time",
  "reported-time": "GPU time reported by its nodes",
  "grace-time": "Grace period",
  "minimum-time": "Minimum charge",
};

type Bill = Schemas["FullBill"];

interface Charge {
  description: string;
  from: number;
  billedMs?: number;
  microsPerHour?: number;
  micros: number;
  /** Log positions. */
  events: (string | null | undefined)[];
}

export function useBill(lease: string, live: boolean): Query<Bill> {
  const params = { path: { lease }, query: { explain: true } };
  const refresh = { on: isLeaseEvent(lease), everyMs: live ? REFRESH_MS : undefined };
  return useQuery(lease, () => body(api.GET("/v1/leases/{lease}/bill", { params })), refresh);
}

function charges(bill: Bill, cpuOnly?: boolean): Charge[] {
  const { currency, lines, open, as_of_ms = 0, other_entries = [], other_rounded_micros } = bill;
  const meters: typeof METERS = cpuOnly
    ? { ...METERS, "device-time": "CPU and memory time", "reported-time": "CPU and memory time" }
    : METERS;
  const add = runningTotal(currency);
  const closed = lines.map((line) => ({
    description: word(meters[line.meter] ?? line.meter),
    from: line.from_ms,
    billedMs: line.until_ms - line.from_ms - line.unpaid_ms,
    microsPerHour: line.micros_per_hour,
    micros: add(line.amount_micros),
    events: [line.opened_at, line.charged_at],
  }));
  const running = (open ? [open] : []).map((open) => ({
    description: t(cpuOnly ? "CPU and memory time so far" : "GPU time so far"),
    from: open.from_ms,
    billedMs: as_of_ms - open.from_ms - open.unpaid_ms,
    microsPerHour: open.micros_per_hour,
    micros: add(open.so_far_micros),
    events: [open.opened_at],
  }));
  const other = other_entries.map((entry, index) => ({
    description: [kindTitle(entry.kind), entry.note].filter(Boolean).join(": "),
    from: entry.from_ms,
    micros: other_rounded_micros?.[index] ?? round(entry.amount_micros, currency),
    events: [entry.opened_at, entry.posted_at],
  }));
  return [...closed, ...running, ...other];
}

interface CostProps {
  bill: Query<Bill>;
  lines: Line[];
  name: NodeName;
  cpuOnly?: boolean;
}

function Charges({ bill, lines, name, cpuOnly }: Omit<CostProps, "bill"> & { bill: Bill }): JSX.Element {
  const [{ currency }, rows] = [bill, charges(bill, cpuOnly)];
  const known = new Map(lines.map((line) => [line.cursor, line]));
  const explain = (cursor: string): JSX.Element | undefined => {
    const line = known.get(cursor);
    return line && <li key={cursor}>{`${time(line.at_ms)} · ${sentence(line, name, currency)}`}</li>;
  };
  const description = ({ description, events }: Charge): JSX.Element => (
    <div class="lease-charge">
      {description}
      <ul class="muted">{[...new Set(events)].map((cursor) => cursor && explain(cursor))}</ul>
    </div>
  );
  const total = rows.reduce((sum, row) => sum + row.micros, 0);
  return (
    <>
      <Table
        label={t("Charges")}
        rows={rows}
        rowKey={(row) => rows.indexOf(row)}
        empty={t("Nothing has been charged.")}
        columns={[
          { title: t("Charge and its events"), cell: description },
          { title: t("Since"), cell: ({ from }) => time(from), minor: true },
          {
            title: t("Billed time"),
            cell: ({ billedMs: ms }) => (ms === undefined ? "–" : duration(ms)),
            numeric: true,
            minor: true,
          },
          {
            title: t("Rate"),
            cell: ({ microsPerHour: micros }) => (micros === undefined ? "–" : rate(micros, currency)),
            numeric: true,
            minor: true,
          },
          { title: t("Amount"), cell: ({ micros }) => money(micros, currency), numeric: true },
        ]}
      />
      {rows.length > 0 && (
        <p class="row end">
          {t(bill.is_final ? "Total before added tax" : "Total so far, before added tax")}
          <strong>{money(total, currency)}</strong>
        </p>
      )}
    </>
  );
}

export function Cost({ bill, ...rest }: CostProps): JSX.Element {
  return (
    <Card title={t("Cost")}>
      <Loaded query={bill}>{(bill) => <Charges bill={bill} {...rest} />}</Loaded>
    </Card>
  );
}
