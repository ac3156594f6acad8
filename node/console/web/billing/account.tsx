// A tenant's balance, credit limit, budgets and quotas.
import type { ComponentChildren, JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import type { LiveEvent } from "../api/live";
import { type Query, useQuery } from "../api/query";
import { duration, gpuName, money, number, price, rate, round } from "../format";
import { seesAllTenants } from "../session";
import { t, word } from "../text";
import { Badge, Facts, type Tone } from "../ui/layout";
import { Table } from "../ui/table";
import { Amounts, Balance, Bar } from "./parts";

export type Account = Schemas["AccountView"];
export type Tenant = Schemas["TenantView"];
type Limit = Schemas["SpendLimitView"];

export interface Customer {
  account: Account;
  tenant: Tenant;
}

const BALANCE_MS = 5_000;
const TONES: Record<Limit["level"], Tone> = { ok: "good", low: "warn", critical: "bad", exhausted: "bad" };

/** Charges are polled instead, because a busy cluster posts many each second. */
function changesAccounts({ type }: LiveEvent): boolean {
  return /^holdfast\.(tenant-set|limits-set|account-set|spend-alerted|month-closed|tariff-set)$/.test(type);
}

/** Loads one tenant with its account, or all that the session sees. */
export function useCustomers(name: string | undefined): Query<Customer[]> {
  const load = async (): Promise<Customer[]> => {
    const [{ tenants }, { accounts }] = await Promise.all([
      body(api.GET("/v1/tenants", { params: { query: { name } } })),
      body(api.GET("/v1/accounts", { params: { query: { tenant: name } } })),
    ]);
    const byName = new Map(tenants.map((tenant) => [tenant.tenant, tenant]));
    return accounts.flatMap((account) => {
      const tenant = byName.get(account.tenant);
      return tenant ? [{ account, tenant }] : [];
    });
  };
  return useQuery(["customers", name], load, { on: changesAccounts, everyMs: BALANCE_MS });
}

export function AccountStatus({ status }: { status: Account["status"] }): JSX.Element {
  // A lease is `active` too, and Chinese has another word for that.
  if (status === "active") return <Badge tone="good">enabled</Badge>;
  return <Badge tone={status === "suspended" ? "warn" : "plain"}>{status}</Badge>;
}

const YEAR_MS = 365 * 86_400_000;

/** A little storage costs a tiny fraction of a cent an hour. */
function hourly(microsPerHour: number, currency: string): string {
  const least = 1_000;
  return microsPerHour > 0 && microsPerHour < least ? `< ${rate(least, currency)}` : price(microsPerHour, currency);
}

function runway({ lasts_ms, limits, micros_per_hour }: Account): string {
  if (typeof lasts_ms === "number") return lasts_ms > YEAR_MS ? t("Over a year") : duration(lasts_ms);
  if (!limits.some((limit) => limit.stop && !limit.project && !limit.user)) return t("No limit");
  return t(micros_per_hour ? "Beyond this month" : "Not spending");
}

/** Whether funds, or a budget that stops the whole tenant, have run out. */
export function isBlocked({ limits }: Account): boolean {
  return limits.some(({ stop, project, user, level }) => stop && !project && !user && level === "exhausted");
}

export function AccountFigures({ account }: { account: Account }): JSX.Element {
  const { currency, status, held_micros: held = 0 } = account;
  const blocked = isBlocked(account);
  const others = Object.entries(account.other_balances_micros);
  return (
    <>
      {status !== "active" && (
        <p class="banner">
          {t(status === "closed" ? "This account is closed." : "This account is suspended. It cannot run workloads.")}
        </p>
      )}
      {blocked && <p class="banner">{t("Funds or a budget have run out. No job, workspace or service can start.")}</p>}
      <Amounts
        items={[
          [t("Balance"), <Balance key="balance" micros={account.balance_micros} currency={currency} />],
          round(held, currency) > 0 && [t("Held for commitments and running work"), money(held, currency)],
          ...others.map(([currency, micros]): [string, JSX.Element] => [
            t("Balance in {currency}", { currency }),
            <Balance key={currency} micros={micros} currency={currency} />,
          ]),
          [t("Spent this month"), money(account.billed_micros ?? account.spent_micros, currency)],
          [t("Hourly rate"), hourly(account.micros_per_hour, currency)],
          [t("Time remaining"), blocked ? t("Nothing left") : runway(account)],
        ]}
      />
    </>
  );
}

export function limitName({ kind, project, user, own, limit_micros }: Limit): string {
  if (own) return t(seesAllTenants() ? "Customer’s own monthly budget" : "Your monthly budget");
  if (user) return t("Monthly budget of {user}", { user });
  if (kind === "funds") return t(limit_micros ? "Credit limit" : "Prepaid");
  if (project) return t("Monthly budget of {project}", { project });
  return t(seesAllTenants() ? "Monthly budget" : "Monthly budget from the operator");
}

export function Limits({
  account,
  action,
}: {
  account: Account;
  action?: (limit: Limit) => ComponentChildren;
}): JSX.Element {
  const { limits, currency } = account;
  const used = ({ kind, left_micros, limit_micros, level }: Limit): ComponentChildren =>
    kind === "budget" && <Bar share={1 - left_micros / limit_micros} tone={TONES[level]} />;
  return (
    <Table
      label={t("Credit limit and budgets")}
      rows={limits}
      rowKey={(limit) => `${limit.kind}/${limit.project ?? ""}/${limit.user ?? ""}/${limit.own}`}
      empty={t("No credit limit or budget. Workloads are never stopped for lack of funds.")}
      columns={[
        {
          title: t("Limit"),
          name: true,
          cell: (limit) => (
            <>
              {limitName(limit)}
              <div class="narrow muted">
                {money(limit.limit_micros, currency, true)} · {word(limit.level)}
              </div>
            </>
          ),
        },
        { title: t("Amount"), numeric: true, minor: true, cell: (limit) => money(limit.limit_micros, currency, true) },
        {
          title: t("Remaining"),
          numeric: true,
          cell: (limit) => <Balance micros={limit.left_micros} currency={currency} />,
        },
        {
          title: t("Status"),
          minor: true,
          cell: (limit) => (
            <span class="row">
              <Badge tone={TONES[limit.level]}>{limit.level}</Badge>
              {used(limit)}
            </span>
          ),
        },
        {
          title: t("Lasts"),
          numeric: true,
          minor: true,
          cell: ({ lasts_ms }) => (typeof lasts_ms === "number" ? duration(lasts_ms) : "–"),
        },
        {
          title: t("When it runs out"),
          minor: true,
          cell: (limit) => t(limit.stop ? "Stops workloads" : "Only warns"),
        },
        action ? { title: t("Actions"), numeric: true, cell: action } : false,
      ]}
    />
  );
}

export function outOf(used: string, max: string | undefined): string {
  return max === undefined ? t("{used}, no limit", { used }) : t("{used} of {most}", { used, most: max });
}

export function gpusHeld({ devices_held, devices_max }: Pick<Tenant, "devices_held" | "devices_max">): string {
  return outOf(number(devices_held), typeof devices_max === "number" ? number(devices_max) : undefined);
}

export function Quotas({ customer: { tenant, account } }: { customer: Customer }): JSX.Element {
  const most = tenant.micros_per_hour_max;
  return (
    <Facts
      list
      items={[
        [t("GPUs in use or queued"), gpusHeld(tenant)],
        ...(tenant.models ?? []).map((limit): [string, string] => [gpuName(limit.model), gpusHeld(limit)]),
        typeof most === "number" && [
          t("Hourly limit"),
          outOf(rate(tenant.micros_per_hour ?? 0, account.currency), rate(most, account.currency)),
        ],
        typeof tenant.priority_max === "number" && [t("Highest priority"), tenant.priority_max],
      ]}
    />
  );
}
