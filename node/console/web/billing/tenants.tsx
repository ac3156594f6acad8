// All tenants, or with `?tenant=` one tenant's account.
import type { JSX } from "preact";
import type { Schemas } from "../api/client";
import { money, number, price, round } from "../format";
import { link, parameter } from "../location";
import { isOperator } from "../session";
import { t } from "../text";
import { Badge, Card, Facts, Page } from "../ui/layout";
import { Empty, Loaded } from "../ui/states";
import {
  AccountFigures,
  AccountStatus,
  type Customer,
  isBlocked,
  Limits,
  Quotas,
  type Tenant,
  useCustomers,
} from "./account";
import { type Contact, OnlinePayments, People, Storage, useContacts } from "./customer";
import { filterBySearch, Search } from "./inputs";
import { CreateTenant } from "./onboard";
import { Balance, PagedTable } from "./parts";
import { CloseTenant, EditTenant, RemoveLimit, SetBudget, SetCreditLimit, SetStatus } from "./tenant-actions";
import { Transaction } from "./transaction";

function Trust({ tenant: { trusted } }: { tenant: Tenant }): JSX.Element {
  return <Badge tone={trusted ? "busy" : "plain"}>{trusted ? "trusted" : "sandboxed"}</Badge>;
}

function StatusBadge({ account }: Pick<Customer, "account">): JSX.Element {
  const blocked = account.status === "active" && isBlocked(account);
  return blocked ? <Badge tone="bad">exhausted</Badge> : <AccountStatus status={account.status} />;
}

function Balances({ account }: Pick<Customer, "account">): JSX.Element {
  const held = round(account.held_micros ?? 0, account.currency);
  return (
    <>
      <Balance micros={account.balance_micros} currency={account.currency} />
      {held > 0 && <div class="muted">{t("{amount} held", { amount: money(held, account.currency) })}</div>}
      {Object.entries(account.other_balances_micros).map(([currency, micros]) => (
        <div key={currency}>
          <Balance micros={micros} currency={currency} />
        </div>
      ))}
    </>
  );
}

function List(): JSX.Element {
  const query = useCustomers(undefined);
  const currency = query.data?.[0]?.account.currency;
  const contacts = Map.groupBy(useContacts().data ?? [], ({ tenant }) => tenant);
  const names = ({ email, user }: Contact): string => `${email ?? ""} ${user ?? ""}`;
  const searched = ({ account: { tenant } }: Customer): string =>
    [tenant, ...(contacts.get(tenant) ?? []).map(names)].join(" ");
  const title = ({ account: { tenant } }: Customer): JSX.Element => {
    const all = contacts.get(tenant) ?? [];
    const shown = filterBySearch(all, names)[0] ?? all[0];
    return (
      <>
        <a href={link("/tenants", { tenant })}>{tenant}</a>
        <div class="muted">{shown?.email ?? shown?.user}</div>
      </>
    );
  };
  return (
    <Page title={t("Tenants")} actions={isOperator() && currency && <CreateTenant currency={currency} />}>
      <div class="filters">
        <Search label={t("Find a tenant or email address")} />
      </div>
      <Loaded query={query}>
        {(customers) => (
          <PagedTable
            label={t("Tenants")}
            rows={filterBySearch(customers, searched)}
            rowKey={({ account }) => account.tenant}
            filters={parameter("q")}
            empty={t("No tenant matches.")}
            columns={[
              { title: t("Tenant"), name: true, cell: title },
              { title: t("Status"), cell: ({ account }) => <StatusBadge account={account} /> },
              { title: t("Trust"), minor: true, cell: ({ tenant }) => <Trust tenant={tenant} /> },
              { title: t("GPUs held"), numeric: true, minor: true, cell: ({ tenant }) => number(tenant.devices_held) },
              {
                title: t("GPU quota"),
                numeric: true,
                minor: true,
                cell: ({ tenant: { devices_max } }) =>
                  typeof devices_max === "number" ? number(devices_max) : t("No limit"),
              },
              {
                title: t("Hourly rate"),
                numeric: true,
                minor: true,
                cell: ({ account }) => price(account.micros_per_hour, account.currency),
              },
              {
                title: t("Spent this month"),
                numeric: true,
                minor: true,
                cell: ({ account }) => money(account.billed_micros ?? account.spent_micros, account.currency),
              },
              {
                title: t("Balance"),
                numeric: true,
                cell: ({ account }) => <Balances account={account} />,
              },
            ]}
          />
        )}
      </Loaded>
    </Page>
  );
}

function Account({ customer, done }: { customer: Customer; done: () => void }): JSX.Element {
  const { account } = customer;
  const [props, tenant] = [{ account, done }, account.tenant];
  const actions = (limit: Schemas["SpendLimitView"]): JSX.Element | null =>
    limit.own ? null : limit.user ? (
      <a href={link("/members", { tenant })}>{t("Members")}</a>
    ) : (
      <div class="row end">
        {limit.kind === "budget" && <SetBudget {...props} budget={limit} />}
        <RemoveLimit {...props} limit={limit} />
      </div>
    );
  const pages = (
    [
      "Leases",
      "Commitments",
      "Usage",
      "Invoices",
      "Availability",
      ...(isOperator() ? (["Tokens", "Secrets"] as const) : []),
    ] as const
  ).map((page) => (
    <a key={page} href={link(`/${page.toLowerCase()}`, { tenant })}>
      {t(page)}
    </a>
  ));
  return (
    <>
      <AccountFigures account={account} />
      {isOperator() && (
        <div class="row">
          {(["payment", "refund", "adjustment", "payout"] as const).map((kind) => (
            <Transaction key={kind} kind={kind} {...props} />
          ))}
        </div>
      )}
      <Card
        title={t("Credit limit and budgets")}
        actions={
          isOperator() && (
            <>
              <SetCreditLimit {...props} />
              <SetBudget {...props} />
            </>
          )
        }
      >
        <Limits account={account} action={isOperator() ? actions : undefined} />
      </Card>
      {isOperator() && (
        <>
          <div class="columns level">
            <People tenant={tenant} />
            <Storage tenant={tenant} />
          </div>
          <OnlinePayments tenant={tenant} />
        </>
      )}
      <div class="columns level">
        <Card title={t("Quotas")}>
          <Quotas customer={customer} />
        </Card>
        <Card title={t("Details")}>
          <Facts
            list
            items={[
              [
                t("Billed to"),
                <span key="address" class="address">
                  {account.address || tenant}
                </span>,
              ],
              [
                t("See also"),
                <span key="pages" class="row">
                  {pages}
                </span>,
              ],
            ]}
          />
        </Card>
      </div>
    </>
  );
}

function TenantPage({ name }: { name: string }): JSX.Element {
  const query = useCustomers(name);
  const [customer, done] = [query.data?.[0], query.reload];
  return (
    <Page
      title={name}
      subtitle={
        <>
          <a href={link("/tenants")}>{t("All tenants")}</a>
          {customer && (
            <>
              <StatusBadge account={customer.account} />
              <Trust tenant={customer.tenant} />
            </>
          )}
        </>
      }
      actions={
        customer &&
        isOperator() && (
          <>
            <EditTenant {...customer} done={done} />
            <SetStatus account={customer.account} done={done} />
            {customer.account.status !== "closed" && <CloseTenant account={customer.account} done={done} />}
          </>
        )
      }
    >
      <Loaded query={query}>
        {() => (customer ? <Account customer={customer} done={done} /> : <Empty>{t("No tenant matches.")}</Empty>)}
      </Loaded>
    </Page>
  );
}

export function Tenants(): JSX.Element {
  const name = parameter("tenant");
  return name ? <TenantPage key={name} name={name} /> : <List />;
}
