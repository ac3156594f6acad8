// The totals of all invoices, newest month first.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { type Query, useQuery } from "../api/query";
import { money } from "../format";
import { link } from "../location";
import { seesAllTenants, session } from "../session";
import { t } from "../text";
import { Page } from "../ui/layout";
import { Empty, Loaded } from "../ui/states";
import { chosenTenant, TenantChoice } from "./inputs";
import { Balance, Due, Finality, monthName, PagedTable, REPORT_MS } from "./parts";
import { apiLink } from "./report";

export type Totals = Schemas["InvoiceTotals"];

export function useInvoices(tenant: string | undefined): Query<Totals[]> {
  const load = async (): Promise<Totals[]> => {
    const { invoices } = await body(api.GET("/v1/invoices", { params: { query: { tenant } } }));
    return invoices.sort((one, other) => other.month.localeCompare(one.month));
  };
  return useQuery(["invoices", tenant], load, {
    on: ({ type }) => type === "holdfast.month-closed",
    everyMs: REPORT_MS,
  });
}

function List({ tenant }: { tenant?: string }): JSX.Element {
  return (
    <Loaded query={useInvoices(tenant)}>
      {(invoices) => (
        <PagedTable
          label={t("Invoices")}
          rows={invoices}
          rowKey={(row) => `${row.month}/${row.tenant}/${row.currency}`}
          filters={tenant}
          empty={t("No invoices yet. The first charge or payment starts one.")}
          columns={[
            {
              title: t("Month"),
              cell: ({ month, tenant, currency }) => (
                <a href={link(`/invoices/${month}`, { tenant, currency })}>{monthName(month)}</a>
              ),
            },
            invoices.some((row) => row.number) && {
              title: t("Invoice number"),
              minor: true,
              cell: (row) => row.number,
            },
            seesAllTenants() && { title: t("Tenant"), name: true, cell: (row) => row.tenant },
            { title: t("Status"), cell: (row) => (row.due ? <Due totals={row} /> : <Finality final={row.is_final} />) },
            {
              title: t("Subtotal"),
              numeric: true,
              minor: true,
              cell: (row) => money(row.subtotal_micros, row.currency),
            },
            { title: t("Tax"), numeric: true, minor: true, cell: (row) => money(row.tax_micros, row.currency) },
            {
              title: t("Total"),
              numeric: true,
              cell: (row) => <strong>{money(row.subtotal_micros + row.tax_micros, row.currency)}</strong>,
            },
            { title: t("Payments"), numeric: true, minor: true, cell: (row) => money(row.paid_micros, row.currency) },
            {
              title: t("Closing balance"),
              numeric: true,
              minor: true,
              cell: (row) => <Balance micros={row.closing_balance_micros} currency={row.currency} />,
            },
            {
              title: t("Download"),
              numeric: true,
              minor: true,
              cell: ({ month, tenant, currency }) => (
                <a download href={apiLink(`/v1/invoices/${month}`, { tenant, currency, format: "pdf" })}>
                  PDF
                </a>
              ),
            },
          ]}
        />
      )}
    </Loaded>
  );
}

export function Invoices(): JSX.Element {
  const [tenant, project] = [chosenTenant(), !seesAllTenants() && session.value?.project];
  return (
    <Page
      title={t("Invoices")}
      subtitle={t("An invoice is a draft until its month ends. After that it never changes.")}
      actions={
        !project && (
          <a class="button" download href={apiLink("/v1/invoices", { tenant, format: "csv" })}>
            {t("Download CSV")}
          </a>
        )
      }
    >
      {seesAllTenants() && (
        <div class="filters">
          <TenantChoice />
        </div>
      )}
      {project ? (
        <Empty>
          {t("Invoices cover the whole account, and your token belongs to project {project}.", { project })}{" "}
          <a href={link("/usage")}>{t("Usage")}</a>
        </Empty>
      ) : (
        <List tenant={tenant} />
      )}
    </Page>
  );
}
