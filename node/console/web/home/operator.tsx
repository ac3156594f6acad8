// The operator's home page: revenue, utilization, and what needs attention.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { useInvoices } from "../billing/invoices";
import { byCurrency, total } from "../billing/parts";
import { Months } from "../billing/report";
import { trialFigures } from "../billing/revenue";
import { money, number, price, share } from "../format";
import { link } from "../location";
import { holders, useGpus } from "../operator/inventory";
import { t } from "../text";
import { Card, Facts, Page } from "../ui/layout";
import { Loaded } from "../ui/states";
import { Attention, SLOW_POLL } from "./attention";

type Figure = [label: string, value: string];

function income(accounts: Schemas["AccountView"][], invoices: Schemas["InvoiceTotals"][]): Figure[] {
  const [first] = accounts;
  if (!first) return [];
  const current = invoices.filter(({ month }) => month === first.month);
  const sums = byCurrency(current).map(([currency, rows]) =>
    money(
      total(rows, (row) => row.subtotal_micros),
      currency,
    ),
  );
  const hourly = total(accounts, (account) => account.micros_per_hour);
  return [
    [t("Revenue this month"), sums.join(" + ") || money(0, first.currency)],
    ...trialFigures(current),
    [t("Tenants now spend"), price(hourly, first.currency)],
  ];
}

export function OperatorHome(): JSX.Element {
  const [invoices, gpus] = [useInvoices(undefined), useGpus()];
  const accounts = useQuery(null, () => body(api.GET("/v1/accounts")), SLOW_POLL);
  const day = useQuery(null, () => body(api.GET("/v1/utilization")), SLOW_POLL).data?.total;
  const leased = gpus.data?.filter((gpu) => holders(gpu).length).length ?? 0;
  return (
    <Page title={t("Home")}>
      <Loaded query={accounts}>
        {({ accounts }) => (
          <Facts
            items={[
              ...(invoices.data ? income(accounts, invoices.data) : []),
              [t("GPUs leased"), gpus.data ? `${number(leased)} / ${number(gpus.data.length)}` : "–"],
              [t("Leased, last 24 h"), day ? share(day.allocated_hours, day.total_hours) : "–"],
              [t("Busy, last 24 h"), day ? share(day.hours.busy, day.total_hours) : "–"],
            ]}
          />
        )}
      </Loaded>
      <Attention gpus={gpus} invoices={invoices} />
      <Card title={t("Revenue by month")} actions={<a href={link("/revenue")}>{t("Details")}</a>}>
        <Months />
      </Card>
    </Page>
  );
}
