// What a tenant, or the whole cluster, has spent and may still spend.
import type { JSX } from "preact";
import type { Schemas } from "../api/client";
import { money, rate } from "../format";
import { parameter } from "../location";
import { isAdmin, seesAllTenants, session } from "../session";
import { t } from "../text";
import { Card, Page } from "../ui/layout";
import { Loaded } from "../ui/states";
import { AccountFigures, type Customer, Limits, Quotas, useCustomers } from "./account";
import { Choice, chosenTenant, TenantChoice } from "./inputs";
import { Amounts, total } from "./parts";
import { apiLink, Breakdown, Days, GROUPINGS, type Grouping, groupedBy, Months, PeriodChoice, period } from "./report";
import { RemoveLimit, SetBudget } from "./tenant-actions";

/** Every account is counted in the tariff's currency. */
function ClusterTotals({ customers }: { customers: Customer[] }): JSX.Element | null {
  const currency = customers[0]?.account.currency;
  if (!currency) return null;
  return (
    <Amounts
      items={[
        [
          t("Spent this month"),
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

function Budgets({ customer, done }: { customer: Customer; done: () => void }): JSX.Element {
  const { account } = customer;
  const [props, own] = [{ account, done }, account.limits.find((limit) => limit.own)];
  const maySet = isAdmin() && !seesAllTenants() && !session.value?.project;
  const actions = (limit: Schemas["SpendLimitView"]): JSX.Element | false =>
    limit === own && (
      <div class="row end">
        <SetBudget {...props} budget={limit} />
        <RemoveLimit {...props} limit={limit} />
      </div>
    );
  return (
    <Card title={t("Limits and budgets")} actions={maySet && !own && <SetBudget {...props} />}>
      <Limits account={account} action={maySet && own ? actions : undefined} />
      <Quotas customer={customer} />
    </Card>
  );
}

export function Usage(): JSX.Element {
  const tenant = chosenTenant();
  const customers = useCustomers(tenant);
  const customer = tenant ? customers.data?.[0] : undefined;
  const groupings = (Object.keys(GROUPINGS) as Grouping[]).filter(
    (name) => seesAllTenants() || (name !== "tenant" && name !== "lease"),
  );
  const by = groupings.find((name) => name === parameter("by")) ?? "resource";
  const csv = apiLink("/v1/usage", { ...period(), by: groupedBy(by, tenant), tenant, format: "csv" });
  return (
    <Page
      title={t("Usage")}
      subtitle={t("Charges are before tax and include running workloads. Months are in the billing time zone.")}
      actions={
        <>
          {seesAllTenants() && <TenantChoice />}
          <PeriodChoice />
        </>
      }
    >
      <Loaded query={customers}>
        {(all) => (customer ? <AccountFigures account={customer.account} /> : <ClusterTotals customers={all} />)}
      </Loaded>
      {parameter("month") !== "year" && (
        <Card title={t("Cost by day")}>
          <Days tenant={tenant} />
        </Card>
      )}
      <Card
        title={t("Breakdown")}
        actions={
          <a class="button small" download href={csv}>
            {t("Download CSV")}
          </a>
        }
      >
        <div class="filters">
          <Choice label={t("Group by")} name="by" options={groupings.map((name) => [name, t(GROUPINGS[name])])} />
        </div>
        <Breakdown by={by} tenant={tenant} title="Cost" />
      </Card>
      {customer && <Budgets customer={customer} done={customers.reload} />}
      <Card title={t("Cost by month")}>
        <Months tenant={tenant} />
      </Card>
    </Page>
  );
}
