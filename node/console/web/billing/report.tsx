// Views of the usage report: by month, and by one grouping within a period.
import type { ComponentChildren, JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { type Query, useQuery } from "../api/query";
import { money, number } from "../format";
import { link, parameter, setParameters } from "../location";
import { type Text, t, word } from "../text";
import { Empty, Loaded } from "../ui/states";
import { Choice } from "./inputs";
import { Bar, byCurrency, hours, lastYear, monthName, PagedTable, REPORT_MS, Subject, total } from "./parts";

type Row = Schemas["UsageRow"];

export const GROUPINGS = {
  model: "GPU model",
  project: "Project",
  user: "User",
  lease: "Lease",
  plan: "Plan",
  tenant: "Tenant",
} as const;
export type Grouping = keyof typeof GROUPINGS;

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

function groupName(by: Grouping, name: string): ComponentChildren {
  if (!name)
    return (
      <span class="muted">{t(by === "project" ? "No project" : by === "user" ? "No user" : "Other charges")}</span>
    );
  if (by === "lease") return <Subject id={name} />;
  if (by === "tenant") return <a href={link("/usage", { tenant: name, month: parameter("month") })}>{name}</a>;
  return by === "plan" ? word(name) : name;
}

/** The period's charges by one grouping, largest first, with one table for each currency. */
export function Breakdown({ by, tenant, title }: { by: Grouping; tenant?: string; title: Text }): JSX.Element {
  const query = { ...period(), by, tenant };
  const table = ([currency, rows]: [string, Row[]]): JSX.Element => {
    const sum = total(rows, (row) => row.rounded_micros);
    return (
      <div class="stack" key={currency}>
        <PagedTable
          label={`${t(GROUPINGS[by])} (${currency})`}
          rows={rows.sort((one, other) => other.rounded_micros - one.rounded_micros)}
          rowKey={(row) => row.group[by] ?? ""}
          filters={query}
          limit={20}
          empty=""
          columns={[
            { title: t(GROUPINGS[by]), name: true, cell: (row) => groupName(by, row.group[by] ?? "") },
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
