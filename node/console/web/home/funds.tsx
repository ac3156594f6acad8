// The account of the session's tenant, and the warning that its money is running out.
import { signal } from "@preact/signals";
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { AccountFigures } from "../billing/account";
import { duration } from "../format";
import { seesAllTenants, session } from "../session";
import { t } from "../text";
import { TopUpLink } from "../ui/states";
import { REFRESH } from "../workspaces/status";

const BALANCE_MS = 3_000;
/** Workloads stop just before the balance reaches zero, and the API reports the rest as `ok` while nothing runs. */
const NEARLY_EMPTY_MICROS = 1e6;

export const account = signal<Schemas["AccountView"] | null>(null);

/** Keeps `account` current. */
export function useOwnAccount(): void {
  const load = async (): Promise<void> => {
    const tenant = !seesAllTenants() && session.value?.tenant;
    if (tenant) account.value = await body(api.GET("/v1/tenants/{tenant}/account", { params: { path: { tenant } } }));
  };
  useQuery(null, load, { on: REFRESH.on, everyMs: BALANCE_MS });
}

/** The account's figures, with a banner only for budgets: `FundsWarning` covers the funds. */
export function OwnFigures(): JSX.Element | null {
  if (!account.value) return null;
  const limits = account.value.limits.map((limit) =>
    limit.kind === "funds" ? { ...limit, level: "ok" as const } : limit,
  );
  return <AccountFigures account={{ ...account.value, limits }} />;
}

export function FundsWarning(): JSX.Element | null {
  const funds = account.value?.limits.find(({ kind }) => kind === "funds");
  if (!funds || account.value?.status !== "active") return null;
  const isEmpty = funds.level === "exhausted" || (funds.lasts_ms == null && funds.left_micros < NEARLY_EMPTY_MICROS);
  if (!isEmpty && (funds.level === "ok" || funds.lasts_ms == null)) return null;
  return (
    <div class="banner row spread">
      {/* A screen reader would otherwise announce every step of the countdown. */}
      <span aria-live="off">
        {isEmpty
          ? t("Little or no balance is left.")
          : t("The balance lasts {time}. Then workloads stop.", { time: duration(funds.lasts_ms ?? 0) })}
      </span>
      <TopUpLink />
    </div>
  );
}
