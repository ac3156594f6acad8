// Views of the usage report: by month, by day, and by one grouping within a period.
import type { ComponentChildren, JSX } from "preact";
import { useState } from "preact/hooks";
import { api, body, type Schemas } from "../api/client";
import { type Query, useQuery } from "../api/query";
import { gpuName, money, number } from "../format";
import { link, parameter, setParameters } from "../location";
import { seesAllTenants } from "../session";
import { type Text, t, word } from "../text";
import { Empty, Loaded } from "../ui/states";
import { Choice, chosenTenant } from "./inputs";
import { Bar, byCurrency, dayName, hours, lastYear, monthName, PagedTable, REPORT_MS, Subject, total } from "./parts";

type Row = Schemas["UsageRow"];

export const GROUPINGS = {
  resource: "Resource",
  day: "Day",
  model: "GPU model",
  project: "Project",
  user: "User",
  lease: "Lease",
  plan: "Plan",
  tenant: "Tenant",
} as const;
export type Grouping = keyof typeof GROUPINGS;

/** The `by` parameter for a grouping. Two tenants' resources may have one name. */
export function groupedBy(by: Grouping, tenant?: string): string {
  if (by !== "resource") return by;
  return tenant ? "resource,name" : "tenant,resource,name";
}

/** The months that `PeriodChoice` selects, as parameters of the API. */
export function period(month = parameter("month")): { month: string; through?: string } {
  return month === "year" ? { month: lastYear()[0] ?? "", through: "current" } : { month: month || "current" };
}

export function earlierMonths(): [string, string][] {
  return lastYear()
    .slice(0, -1)
    .reverse()
    .map((month): [string, string] => [month, monthName(month)]);
}

export function PeriodChoice(): JSX.Element {
  return (
    <Choice
      label={t("Period")}
      name="month"
      options={[["", t("This month")], ["year", t("Last 12 months")], ...earlierMonths()]}
    />
  );
}

function useReport(query: {
  by: string;
  month: string;
  through?: string;
  tenant?: string;
}): Query<Schemas["UsageReport"]> {
  return useQuery(query, () => body(api.GET("/v1/usage", { params: { query } })), { everyMs: REPORT_MS });
}

function Columns({ rows, currency }: { rows: Row[]; currency: string }): JSX.Element {
  const [months, maxMicros] = [lastYear(), Math.max(1, ...rows.map((row) => row.rounded_micros))];
  return (
    <ol class="months" aria-label={currency}>
      {months.map((month, index) => {
        const micros = rows.find((row) => row.group.month === month)?.rounded_micros ?? 0;
        const value = index === months.length - 1 ? "" : month;
        const label = `${monthName(month)}: ${money(micros, currency)}`;
        const size = micros < 1e8 ? {} : ({ notation: "compact", maximumSignificantDigits: 3 } as const);
        const short = money(micros, currency, false, { currencyDisplay: "narrowSymbol", ...size });
        return (
          <li key={month}>
            <button
              type="button"
              title={label}
              aria-current={parameter("month") === value}
              onClick={() => setParameters({ month: value })}
            >
              <span>{micros ? short : ""}</span>
              <span class="column" style={{ height: `${(Math.max(0, micros) / maxMicros) * 7}rem` }} />
              <span class="muted">{monthName(month, { month: "short" })}</span>
            </button>
          </li>
        );
      })}
    </ol>
  );
}

/** Charges of the last twelve months, with one chart for each currency. A column selects its month. */
export function Months({ tenant }: { tenant?: string }): JSX.Element {
  return (
    <Loaded query={useReport({ ...period("year"), by: "month", tenant })}>
      {({ rows }) =>
        rows.length ? (
          byCurrency(rows).map(([currency, rows], _, all) => (
            <div key={currency}>
              {all.length > 1 && <h3>{currency}</h3>}
              <Columns rows={rows} currency={currency} />
            </div>
          ))
        ) : (
          <Empty>{t("No charges in this period.")}</Empty>
        )
      }
    </Loaded>
  );
}

function DayColumns({ month, rows, currency }: { month: string; rows: Row[]; currency: string }): JSX.Element {
  const [year = 0, monthNumber = 0] = month.split("-").map(Number);
  const length = new Date(Date.UTC(year, monthNumber, 0)).getUTCDate();
  const dates = Array.from({ length }, (_, index) => `${month}-${String(index + 1).padStart(2, "0")}`);
  const most = rows.reduce((most, row) => (row.rounded_micros > most.rounded_micros ? row : most));
  const [pointed, point] = useState<string>();
  const cost = (date: string): number => rows.find((row) => row.group.day === date)?.rounded_micros ?? 0;
  const label = (date: string): string => `${dayName(date)}: ${money(cost(date), currency)}`;
  return (
    <div class="stack">
      <p class="row spread">
        <strong>{label(pointed ?? rows.at(-1)?.group.day ?? "")}</strong>
        <span class="muted">{t("Highest: {amount}", { amount: money(most.rounded_micros, currency) })}</span>
      </p>
      <ol class="days" aria-label={`${t("Cost by day")} (${currency})`} onPointerLeave={() => point(undefined)}>
        {dates.map((date, index) => (
          <li key={date} aria-label={label(date)} onPointerEnter={() => point(date)}>
            <span
              class="column"
              style={{ height: `${(Math.max(0, cost(date)) / Math.max(1, most.rounded_micros)) * 7}rem` }}
            />
            <span class="muted">{index + 1}</span>
          </li>
        ))}
      </ol>
    </div>
  );
}

/** Charges of each day of the chosen month, with one chart for each currency. */
export function Days({ tenant }: { tenant?: string }): JSX.Element {
  return (
    <Loaded query={useReport({ ...period(), by: "day", tenant })}>
      {({ month, rows }) =>
        rows.length ? (
          byCurrency(rows).map(([currency, rows]) => (
            <DayColumns key={month + currency} month={month} rows={rows} currency={currency} />
          ))
        ) : (
          <Empty>{t("No charges in this period.")}</Empty>
        )
      }
    </Loaded>
  );
}

const RESOURCES: Record<string, [kind: Text, page?: string]> = {
  lease: ["Job", "/leases/"],
  reservation: ["Commitment"],
  workspace: ["Workspace", "/workspaces/"],
  service: ["Service", "/services/"],
  volume: ["Volume"],
  image: ["Saved image"],
};

/** A resource is an ID such as `lease-12`, or a kind and a name such as `workspace dev`. */
function Resource({ group: { resource = "", name, tenant = chosenTenant() } }: Row): JSX.Element {
  const [kind, page] = RESOURCES[resource.split(/[ -]/)[0] ?? ""] ?? ["Resource"];
  const id = resource.split(" ").at(-1);
  const owner = seesAllTenants() ? tenant : undefined;
  const details = [t(kind), name && name !== id && id, !chosenTenant() && tenant];
  return (
    <>
      {page ? <a href={link(`${page}${id}`, { tenant: owner })}>{name || id}</a> : name || id}
      <div class="muted">{details.filter(Boolean).join(" · ")}</div>
    </>
  );
}

const UNGROUPED: Partial<Record<Grouping, Text>> = {
  project: "No project",
  user: "No user",
  model: "Storage and other charges",
  plan: "Storage and other charges",
};

function groupName(by: Grouping, row: Row): ComponentChildren {
  const name = row.group[by];
  if (!name) return <span class="muted">{t(UNGROUPED[by] ?? "Other charges")}</span>;
  if (by === "resource") return <Resource {...row} />;
  if (by === "lease") return <Subject id={name} />;
  if (by === "day") return dayName(name, { dateStyle: "medium" });
  if (by === "model") return name.split("+").map(gpuName).join(" + ");
  if (by === "tenant") return <a href={link("/usage", { tenant: name, month: parameter("month") })}>{name}</a>;
  return by === "plan" ? word(name) : name;
}

/** The period's charges by one grouping, largest or latest first, with one table for each currency. */
export function Breakdown({ by, tenant, title }: { by: Grouping; tenant?: string; title: Text }): JSX.Element {
  const query = { ...period(), by: groupedBy(by, tenant), tenant };
  const order = (one: Row, other: Row): number =>
    (other.group.day ?? "").localeCompare(one.group.day ?? "") || other.rounded_micros - one.rounded_micros;
  const table = ([currency, rows]: [string, Row[]]): JSX.Element => {
    const sum = total(rows, (row) => row.rounded_micros);
    return (
      <div class="stack" key={currency}>
        <PagedTable
          label={`${t(GROUPINGS[by])} (${currency})`}
          rows={rows.toSorted(order)}
          rowKey={(row) => JSON.stringify(row.group)}
          filters={query}
          limit={20}
          empty=""
          columns={[
            { title: t(GROUPINGS[by]), name: true, cell: (row) => groupName(by, row) },
            {
              title: t("Share"),
              minor: true,
              cell: (row) => (
                <span class="whole">
                  <Bar share={row.rounded_micros / sum} />{" "}
                  {sum > 0 && number(row.rounded_micros / sum, { style: "percent" })}
                </span>
              ),
            },
            { title: t("GPU hours"), numeric: true, cell: (row) => hours(row.gpu_ms) },
            rows.some((row) => row.reserved_gpu_ms) && {
              title: t("Reserved GPU hours"),
              numeric: true,
              minor: true,
              cell: (row) => hours(row.reserved_gpu_ms),
            },
            { title: t(title), numeric: true, cell: (row) => money(row.rounded_micros, currency) },
          ]}
        />
        <p class="row end">
          {t("Total before tax, rounded as on invoices")} <strong>{money(sum, currency)}</strong>
        </p>
      </div>
    );
  };
  return (
    <Loaded query={useReport(query)}>
      {({ rows }) => (rows.length ? byCurrency(rows).map(table) : <Empty>{t("No charges in this period.")}</Empty>)}
    </Loaded>
  );
}

/** An `href` of the API. Empty parameters are left out. */
export function apiLink(path: string, query: Record<string, string | undefined>): string {
  return link(path, query).slice(1);
}
