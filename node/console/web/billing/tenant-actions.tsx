// The dialogs in which an operator changes a tenant and its account.
import type { JSX } from "preact";
import { amountText, parseAmount } from "../amount";
import { api, type Schemas } from "../api/client";
import { money, round } from "../format";
import { isOperator } from "../session";
import { t } from "../text";
import { DialogButton, Field } from "../ui/form";
import { type Account, type Customer, limitName } from "./account";
import { Check, checkTyped, Edit, edited, TypedName, type Values } from "./inputs";

type Limit = Schemas["SpendLimitView"];

/** `done` reloads the view. */
interface Props {
  account: Account;
  done: () => void;
}

function tenantParams({ tenant }: Account): { path: { tenant: string } } {
  return { path: { tenant } };
}

export function quota(value: Values): number | null {
  const text = value("devices").trim();
  if (text && !/^\d{1,9}$/.test(text))
    throw new Error(t("The GPU quota must be a whole number, or empty for no limit."));
  return text ? Number(text) : null;
}

export function TenantInputs({ tenant }: { tenant?: Customer["tenant"] }): JSX.Element {
  return (
    <>
      <Edit
        name="devices"
        label={t("GPU quota")}
        hint={t(tenant ? "Leave empty for no limit." : "Leave empty for the tariff's default.")}
        initial={String(tenant?.devices_max ?? "")}
      />
      <Check name="trusted" label={t("Trusted: its workloads run without a sandbox")} initial={tenant?.trusted} />
    </>
  );
}

export function EditTenant({ account, tenant, done }: Props & Customer): JSX.Element {
  const submit = async (value: Values): Promise<undefined> => {
    const params = tenantParams(account);
    const devices_max = edited(value, "devices") ? quota(value) : undefined;
    const trusted = edited(value, "trusted") ? Boolean(value("trusted")) : undefined;
    const micros_per_hour_max = value("hourly").trim() ? parseAmount(value("hourly"), account.currency) : null;
    if (devices_max !== undefined || trusted !== undefined)
      await api.PUT("/v1/tenants/{tenant}", { params, body: { devices_max, trusted } });
    if (edited(value, "hourly"))
      await api.PUT("/v1/tenants/{tenant}/limits", { params, body: { micros_per_hour_max } });
    if (edited(value, "address"))
      await api.PUT("/v1/tenants/{tenant}/address", { params, body: { address: value("address").trim() } });
    done();
  };
  return (
    <DialogButton label={t("Edit tenant")} title={account.tenant} submit={submit}>
      <TenantInputs tenant={tenant} />
      <Edit
        name="hourly"
        label={`${t("Hourly limit")} (${account.currency})`}
        hint={t("Leave empty for no limit.")}
        initial={amountText(tenant.micros_per_hour_max)}
      />
      <Edit name="address" label={t("Name and address on invoices")} initial={account.address} rows={3} />
    </DialogButton>
  );
}

export function SetCreditLimit({ account, done }: Props): JSX.Element {
  const { currency, limits, balance_micros } = account;
  const submit = async (value: Values): Promise<undefined> => {
    await api.PUT("/v1/tenants/{tenant}/credit-limit", {
      params: tenantParams(account),
      body: { amount_micros: parseAmount(value("amount"), currency) },
    });
    done();
  };
  return (
    <DialogButton label={t("Set credit limit")} title={account.tenant} look="small" submit={submit}>
      <Edit
        name="amount"
        label={`${t("Credit limit")} (${currency})`}
        hint={t("How far the balance may go below zero; 0 for prepaid.")}
        initial={amountText(limits.find(({ kind }) => kind === "funds")?.limit_micros)}
      />
      {round(balance_micros, currency) < 0 && (
        <p class="banner">
          {t("This tenant owes {amount}. A limit below that stops its workloads at once.", {
            amount: money(-balance_micros, currency),
          })}
        </p>
      )}
    </DialogButton>
  );
}

/** An operator sets the budget that limits the tenant, and an administrator the tenant's own. */
export function SetBudget({ account, budget, done }: Props & { budget?: Limit }): JSX.Element {
  const submit = async (value: Values): Promise<undefined> => {
    const query = { project: (budget ? budget.project : value("project").trim()) || undefined };
    const request = { amount_micros: parseAmount(value("amount"), account.currency), stop: Boolean(value("stop")) };
    await api.PUT("/v1/tenants/{tenant}/budget", { params: { ...tenantParams(account), query }, body: request });
    done();
  };
  return (
    <DialogButton
      label={t(budget ? "Edit" : "Set budget")}
      title={budget ? limitName(budget) : isOperator() ? account.tenant : t("Your monthly budget")}
      look="small"
      submit={submit}
    >
      <Edit
        name="amount"
        label={`${t("Monthly budget")} (${account.currency})`}
        hint={t("Limits a calendar month’s charges before added tax.")}
        initial={amountText(budget?.limit_micros)}
      />
      {!budget && isOperator() && (
        <Field label={t("Project")} hint={t("Leave empty for the whole tenant.")}>
          <input name="project" autocomplete="off" />
        </Field>
      )}
      <Check name="stop" label={t("Stop workloads when it is spent")} initial={budget?.stop} />
      {!isOperator() && account.limits.some(({ kind, own, user }) => kind === "budget" && !own && !user) && (
        <p class="muted">{t("The operator’s budgets still apply, even if yours is higher.")}</p>
      )}
    </DialogButton>
  );
}

export function RemoveLimit({ account, limit, done }: Props & { limit: Limit }): JSX.Element {
  const submit = async (): Promise<undefined> => {
    const params = tenantParams(account);
    if (limit.kind === "funds") await api.DELETE("/v1/tenants/{tenant}/credit-limit", { params });
    else
      await api.DELETE("/v1/tenants/{tenant}/budget", {
        params: { ...params, query: { project: limit.project ?? undefined } },
      });
    done();
  };
  return (
    <DialogButton label={t("Remove")} title={limitName(limit)} look="small danger" submit={submit}>
      <p>
        {limit.own
          ? t("This budget will no longer warn you or stop your workloads.")
          : t("This limit will no longer warn {tenant} or stop its workloads.", { tenant: account.tenant })}
      </p>
    </DialogButton>
  );
}

export function SetStatus({ account, done }: Props): JSX.Element {
  const active = account.status === "active";
  const submit = async (): Promise<undefined> => {
    await api.PUT("/v1/tenants/{tenant}/status", {
      params: tenantParams(account),
      body: { status: active ? "suspended" : "active" },
    });
    done();
  };
  // The key closes an open dialog when another operator changes the status, so that it cannot do the opposite.
  return (
    <DialogButton
      key={account.status}
      label={t(active ? "Suspend" : "Resume")}
      title={account.tenant}
      look={active ? "danger" : ""}
      submit={submit}
    >
      <p>
        {t(
          active
            ? "Its workloads stop, its queued leases wait and new ones are rejected. It can still read and download."
            : "It can run workloads again. A closed tenant needs new tokens.",
        )}
      </p>
    </DialogButton>
  );
}

export function CloseTenant({ account, done }: Props): JSX.Element {
  const submit = async (value: Values): Promise<undefined> => {
    checkTyped(value, account.tenant);
    await api.PUT("/v1/tenants/{tenant}/status", { params: tenantParams(account), body: { status: "closed" } });
    done();
  };
  return (
    <DialogButton label={t("Close tenant")} title={account.tenant} look="danger" submit={submit}>
      <p>
        {t(
          "This revokes its tokens, and permanently deletes its services, workspaces, volumes, images, checkpoints and outputs.",
        )}
      </p>
      <p>
        {t("End its leases and commitments first. Its invoices and its balance of {amount} remain.", {
          amount: money(account.balance_micros, account.currency),
        })}
      </p>
      <TypedName name={account.tenant} />
    </DialogButton>
  );
}
