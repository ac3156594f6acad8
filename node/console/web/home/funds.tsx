// The account of the session's tenant, and the warning that its money is running out.
import { signal } from "@preact/signals";
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { AccountFigures } from "../billing/account";
import { duration, money, round } from "../format";
import { link } from "../location";
import { seesAllTenants, session } from "../session";
import { t } from "../text";
import { TopUpLink } from "../ui/states";
import { REFRESH } from "../workspaces/status";

const BALANCE_MS = 3_000;
/** Workloads stop just before the balance reaches zero, and the API reports the rest as `ok` while nothing runs. */
const NEARLY_EMPTY_MICROS = 1e6;

export const account = signal<Schemas["AccountView"] | null>(null);

/** The part of the balance that is held for commitments and running work, as it is shown. */
export function held({ held_micros, currency }: Schemas["AccountView"]): number {
  return round(held_micros ?? 0, currency);
}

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

function warning(account: Schemas["AccountView"]): string | undefined {
  const funds = account.limits.find(({ kind }) => kind === "funds");
  if (!funds || account.status !== "active") return undefined;
  const isIdle = funds.lasts_ms == null || funds.micros_per_hour <= (account.storage_micros_per_hour ?? 0);
  const isEmpty = funds.level === "exhausted" || (isIdle && funds.left_micros < NEARLY_EMPTY_MICROS);
  if (!isEmpty && (funds.level === "ok" || funds.lasts_ms == null)) return undefined;
  const values = { time: duration(funds.lasts_ms ?? 0), amount: money(held(account), account.currency) };
  if (held(account) >= NEARLY_EMPTY_MICROS)
    return isEmpty
      ? t("{amount} is held for your commitments and running work. Anything else needs a top-up.", values)
      : t("{amount} is held for your commitments and running work. The rest of the balance lasts {time}.", values);
  return isEmpty ? t("Little or no balance is left.") : t("The balance lasts {time}. Then workloads stop.", values);
}

export function FundsWarning(): JSX.Element | null {
  const text = account.value && warning(account.value);
  if (!text) return null;
  return (
    <div class="banner row spread">
      {/* A screen reader would otherwise announce every step of the countdown. */}
      <span aria-live="off">{text}</span>
      <TopUpLink />
    </div>
  );
}

/** Commitments that cost money without being used, or that cannot be used. */
export function CommitmentWarnings(): JSX.Element {
  const { idle_reservations: idle = [], suspended_reservations: suspended = [] } = account.value ?? {};
  const texts = [
    ...idle.map((reservation) =>
      t("You pay for GPUs while those of your commitment {reservation} are idle.", { reservation }),
    ),
    ...suspended.map((reservation) =>
      t("Your commitment {reservation} is suspended until the balance covers it.", { reservation }),
    ),
  ];
  return (
    <>
      {texts.map((text) => (
        <p key={text} class="banner">
          {text} <a href={link("/commitments")}>{t("Details")}</a>
        </p>
      ))}
    </>
  );
}
