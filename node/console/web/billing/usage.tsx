// What a tenant, or the whole cluster, has spent and may still spend.
import type { JSX } from "preact";
import { money, rate } from "../format";
import { parameter } from "../location";
import { seesAllTenants } from "../session";
import { t } from "../text";
import { Card, Page } from "../ui/layout";
import { Loaded } from "../ui/states";
import { AccountFigures, type Customer, Limits, Quotas, useCustomers } from "./account";
import { Choice, chosenTenant, TenantChoice } from "./inputs";
import { Amounts, total } from "./parts";
import { apiLink, Breakdown, GROUPINGS, type Grouping, Months, PeriodChoice, period } from "./report";

/** Every account is counted in the tariff's currency. */
function ClusterTotals({ customers }: { customers: Customer[] }): JSX.Element | null {
  const currency = customers[0]?.account.currency;
  if (!currency) return null;
  return (
    <Amounts
      items={[
        [
          t("Month before tax"),
          money(
            total(customers, ({ account }) => account.billed_micros ?? account.spent_micros),
            currency,
          ),
        ],
        [
          t("Hourly rate"),
          rate(
            total(customers, ({ account }) => account.micros_per_hour),
            currency,
          ),
        ],
        [
          t("Owed by tenants"),
          money(
            total(customers, ({ account }) => Math.max(0, -account.balance_micros)),
            currency,
          ),
        ],
      ]}
    />
  );
}

export function Usage(): JSX.Element {
  const tenant = chosenTenant();
  const customers = useCustomers(tenant);
  const customer = tenant ? customers.data?.[0] : undefined;
  const groupings = (Object.keys(GROUPINGS) as Grouping[]).filter((name) => name !== "tenant" || seesAllTenants());
  const by = groupings.find((name) => name === parameter("by")) ?? "model";
  return (
    <Page
      title={t("Usage")}
      subtitle={t("Charges are before tax and include running workloads. Months are in the billing time zone.")}
      actions={seesAllTenants() && <TenantChoice />}
    >
      <Loaded query={customers}>
        {(all) => (customer ? <AccountFigures account={customer.account} /> : <ClusterTotals customers={all} />)}
      </Loaded>
      <Card title={t("Cost by month")}>
        <Months tenant={tenant} />
      </Card>
      <Card
        title={t("Breakdown")}
        actions={
          <a class="button small" download href={apiLink("/v1/usage", { ...period(), by, tenant, format: "csv" })}>
            {t("Download CSV")}
          </a>
        }
      >
        <div class="filters">
          <PeriodChoice />
          <Choice label={t("Group by")} name="by" options={groupings.map((name) => [name, t(GROUPINGS[name])])} />
        </div>
        <Breakdown by={by} tenant={tenant} title="Cost" />
      </Card>
      {customer && (
        <Card title={t("Limits and budgets")}>
          <Limits account={customer.account} />
          <Quotas customer={customer} />
        </Card>
      )}
    </Page>
  );
}
