// Texts, links and tables that the billing pages share.
import type { JSX } from "preact";
import type { Schemas } from "../api/client";
import { money, number, round } from "../format";
import { link } from "../location";
import { language } from "../preferences";
import { type Text, t } from "../text";
import { Badge, Facts } from "../ui/layout";
import { Pager, Table, usePaging } from "../ui/table";
import "./billing.css";

const HOUR_MS = 3_600_000;
const GB = 1e9;

/** Reports read the ledger from disk and running charges grow without events, so they reload on a timer. */
export const REPORT_MS = 30_000;

const KINDS: Record<Schemas["EntryKind"], Text> = {
  gpu: "GPU time",
  grace: "Grace period",
  minimum: "Minimum charge",
  reservation: "Reserved GPUs",
  cancellation: "Cancellation fee",
  storage: "Storage",
  transfer: "Cross-zone transfer",
  "spot-credit": "Credit for reclaimed spot GPUs",
  "sla-credit": "SLA credit",
  "lost-work-credit": "Credit for work lost in a failover",
  "included-tax": "Tax included in prices",
  refund: "Refund",
  adjustment: "Adjustment",
  rounding: "Rounding",
  tax: "Tax",
  payment: "Payment",
  "trial-credit": "Trial credit",
  payout: "Payout",
};

export function kindTitle(kind: Schemas["EntryKind"]): string {
  return kind in KINDS ? t(KINDS[kind]) : kind;
}

export function percent(ppm: number): string {
  return number(ppm / 1e6, { style: "percent", maximumFractionDigits: 4 });
}

export function hours(ms: number): string {
  return number(ms / HOUR_MS, ms < HOUR_MS ? { maximumSignificantDigits: 3 } : { maximumFractionDigits: 2 });
}

type Metered = Pick<Schemas["BillEntry"], "kind" | "quantity" | "unit_micros"> &
  Pick<Schemas["InvoiceLine"], "gpu_hours">;

/** An entry's quantity and rate; both are empty for a kind that has none. */
export function metered({ kind, gpu_hours, ...whole }: Metered, currency: string): [string, string] {
  const [quantity, { unit_micros }] = [gpu_hours?.gpu_ms ?? whole.quantity, gpu_hours ?? whole];
  const inUnit = (unit: string, size: number): [string, string] => [
    `${number(quantity / size, { maximumFractionDigits: 6 })} ${unit}`,
    `${money(unit_micros, currency, true)}/${unit}`,
  ];
  if (["gpu", "grace", "minimum", "reservation"].includes(kind)) return inUnit(t(gpu_hours ? "GPU-h" : "h"), HOUR_MS);
  if (kind === "storage") return inUnit(t("GB-month"), GB);
  return kind === "transfer" ? inUnit("GB", GB) : ["", ""];
}

/** Names a month such as `2027-01`. Any other text stays as it is. */
export function monthName(
  month: string,
  options: Intl.DateTimeFormatOptions = { year: "numeric", month: "long" },
): string {
  const date = new Date(`${month}-01T00:00Z`);
  return /^\d{4}-(0[1-9]|1[0-2])$/.test(month)
    ? date.toLocaleDateString(language.value, { ...options, timeZone: "UTC" })
    : month;
}

/** Names a date such as `2027-01-15`. */
export function dayName(date: string, options: Intl.DateTimeFormatOptions = { month: "long", day: "numeric" }): string {
  return new Date(`${date}T00:00Z`).toLocaleDateString(language.value, { ...options, timeZone: "UTC" });
}

/** The last twelve months in UTC, oldest first. */
export function lastYear(): string[] {
  const now = new Date();
  const month = (index: number): Date => new Date(Date.UTC(now.getUTCFullYear(), now.getUTCMonth() - 11 + index));
  return Array.from({ length: 12 }, (_, index) => month(index).toISOString().slice(0, 7));
}

export function total<T>(rows: readonly T[], amount: (row: T) => number): number {
  return rows.reduce((sum, row) => sum + amount(row), 0);
}

/** Splits rows by currency, because nothing is converted. */
export function byCurrency<T extends { currency: string }>(rows: readonly T[]): [string, T[]][] {
  const currencies = [...new Set(rows.map((row) => row.currency))].sort();
  return currencies.map((currency) => [currency, rows.filter((row) => row.currency === currency)]);
}

export function Balance({ micros, currency }: { micros: number; currency: string }): JSX.Element {
  return <span class={round(micros, currency) < 0 ? "owed" : ""}>{money(micros, currency)}</span>;
}

/** Large figures whose tiles widen, so that an amount stays on one line. */
export function Amounts({ items }: Parameters<typeof Facts>[0]): JSX.Element {
  return (
    <div class="amounts">
      <Facts items={items} />
    </div>
  );
}

export function Finality({ final }: { final: boolean }): JSX.Element {
  return <Badge tone={final ? "good" : "busy"}>{final ? "final" : "draft"}</Badge>;
}

/** What is left to pay of an invoice now. */
export function Due({
  totals: { due, is_overdue, currency },
}: {
  totals: Schemas["InvoiceTotals"];
}): JSX.Element | null {
  if (!due) return null;
  if (!due.amount_micros) return <Badge tone="good">paid</Badge>;
  return (
    <>
      <Badge tone={is_overdue ? "bad" : "busy"}>{is_overdue ? "overdue" : "unpaid"}</Badge>{" "}
      {money(due.amount_micros, currency)}
    </>
  );
}

/** Links a lease; a reservation has no page. */
export function Subject({ id }: { id: string }): JSX.Element {
  return id.startsWith("lease-") ? (
    <a class="whole" href={link(`/leases/${id}`)}>
      {id}
    </a>
  ) : (
    <span class="whole">{id}</span>
  );
}

/** A bar that repeats the number next to it, so it is hidden from screen readers. */
export function Bar({ share, tone = "" }: { share: number; tone?: string }): JSX.Element {
  return (
    <span class={`share ${tone}`} aria-hidden="true">
      <span style={{ width: `${Math.min(1, Math.max(0, share || 0)) * 100}%` }} />
    </span>
  );
}

type PagedProps<T> = Parameters<typeof Table<T>>[0] & {
  /** Paging resets to the first page when this changes. */
  filters?: unknown;
  limit?: number;
};

/** Pages rows that the API sends all at once. */
export function PagedTable<T>({ filters, limit, rows, ...table }: PagedProps<T>): JSX.Element {
  const paging = usePaging(filters, limit);
  const start = paging.trail.length * paging.limit;
  const shown = rows.slice(start, start + paging.limit);
  const next = start + paging.limit < rows.length ? "more" : undefined;
  return (
    <>
      <Table {...table} rows={shown} />
      <Pager paging={paging} shown={shown.length} page={{ total: rows.length, next }} />
    </>
  );
}
