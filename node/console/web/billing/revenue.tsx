// Revenue by month, tenant and GPU model. Each currency has its own figures.
import type { JSX } from "preact";
import { money } from "../format";
import { t } from "../text";
import { Card, Page } from "../ui/layout";
import { Loaded } from "../ui/states";
import { type Totals, useInvoices } from "./invoices";
import { Amounts, byCurrency, lastYear, total } from "./parts";
import { apiLink, Breakdown, Months, PeriodChoice, period } from "./report";

/** The part of the revenue that trial credit covered, if any. */
export function trialFigures(invoices: Totals[]): [label: string, value: string][] {
  const sums = byCurrency(invoices.filter((row) => row.trial_micros)).map(([currency, rows]) =>
    money(
      total(rows, (row) => row.trial_micros ?? 0),
      currency,
    ),
  );
  return sums.length ? [[t("Of which trial credit"), sums.join(" + ")]] : [];
}

function Figures({ invoices }: { invoices: Totals[] }): JSX.Element {
  const { month, through } = period();
  const first = month === "current" ? (lastYear().at(-1) ?? "") : month;
  const within = invoices.filter((row) => (through ? row.month >= first : row.month === first));
  return (
    <>
      {byCurrency(within).map(([currency, rows]) => (
        <Amounts
          key={currency}
          items={[
            [
              t("Revenue in {currency}", { currency }),
              money(
                total(rows, (row) => row.subtotal_micros),
                currency,
              ),
            ],
            ...trialFigures(rows),
            [
              t("Tax"),
              money(
                total(rows, (row) => row.tax_micros),
                currency,
              ),
            ],
            [
              t("Payments"),
              money(
                total(rows, (row) => row.paid_micros),
                currency,
              ),
            ],
            [t("Tenants billed"), new Set(rows.filter((row) => row.subtotal_micros).map((row) => row.tenant)).size],
          ]}
        />
      ))}
    </>
  );
}

export function Revenue(): JSX.Element {
  return (
    <Page
      title={t("Revenue")}
      subtitle={t("Charges before tax, net of credits and refunds. Months are in the billing time zone.")}
      actions={
        <a
          class="button"
          download
          href={apiLink("/v1/usage", { ...period(), by: "month,tenant,model", format: "csv" })}
        >
          {t("Download CSV")}
        </a>
      }
    >
      <div class="filters">
        <PeriodChoice />
      </div>
      <Loaded query={useInvoices(undefined)}>{(invoices) => <Figures invoices={invoices} />}</Loaded>
      <Card title={t("Revenue by month")}>
        <Months />
      </Card>
      <div class="columns breakdowns">
        <Card title={t("Revenue by tenant")}>
          <Breakdown by="tenant" title="Revenue" />
        </Card>
        <Card title={t("Revenue by GPU model")}>
          <Breakdown by="model" title="Revenue" />
        </Card>
      </div>
    </Page>
  );
}
