// Reading, changing and comparing tariffs.
import { api, body, type Schemas } from "../api/client";
import { duration, money, number, rate } from "../format";
import { type Text, t } from "../text";
import { percent } from "./parts";

export type Plan = Schemas["Plan"];
type Tariff = Schemas["Tariff"];
type Pricing = Pick<Schemas["PricingView"], "tariff" | "policy">;

export const PLANS: [Plan, Text][] = [
  ["on-demand", "On demand"],
  ["reserved", "Reserved"],
  ["spot", "Spot"],
];

/** New prices of one model; `null` removes one. */
export type Changes = Map<Plan, number | null>;

export function price(tariff: Tariff, model: string, plan: Plan): number | undefined {
  return tariff.prices.find((price) => price.model === model && price.plan === plan)?.micros_per_device_hour;
}

function changed(tariff: Tariff, version: number, model: string, changes: Changes): Tariff {
  const prices = tariff.prices.filter((price) => price.model !== model || !changes.has(price.plan));
  for (const [plan, micros] of changes)
    if (micros !== null) prices.push({ model, plan, micros_per_device_hour: micros });
  return { ...tariff, version, prices };
}

/** Responses omit some settings at their default, and `PUT` keeps those that it is not given. This names their defaults. */
function replacing(current: Pricing["policy"], next: Pricing["policy"]): Pricing["policy"] {
  const initial = ([name, value]: [string, unknown]): [string, unknown] => {
    if (typeof value === "object") return [name, Array.isArray(value) ? [] : {}];
    return [name, typeof value === "boolean" ? false : null];
  };
  return { ...Object.fromEntries(Object.entries(current).map(initial)), ...next };
}

/**
 * Changes the newest tariff, and with `scheduledToo` the scheduled one. The version rejects a concurrent change.
 * Returns the cluster's name for the model, which may have been typed as an alias.
 */
export async function setPrices(typed: string, changes: Changes, scheduledToo: boolean): Promise<string> {
  const { tariff: before } = await body(api.GET("/v1/pricing"));
  // Unlike `PUT /v1/pricing`, this keeps the policy and a scheduled tariff.
  await api.PUT("/v1/tariff", { body: { tariff: changed(before, before.version + 1, typed, changes) } });
  const { scheduled, tariff, policy } = await body(api.GET("/v1/pricing"));
  const isNew = (now: Schemas["Price"]): boolean => now.micros_per_device_hour !== price(before, now.model, now.plan);
  const isListed = tariff.prices.some(({ model }) => model === typed);
  const model = isListed ? typed : (tariff.prices.find(isNew)?.model ?? typed);
  if (scheduled && scheduledToo) {
    await api.PUT("/v1/pricing", {
      body: {
        ...scheduled,
        policy: replacing(policy, scheduled.policy),
        tariff: changed(scheduled.tariff, tariff.version + 1, model, changes),
      },
    });
  }
  return model;
}

/** Every fee and rule, as a label and its value. */
export function terms({ tariff: { currency }, policy }: Pricing): [string, string][] {
  const fee = (micros: number | undefined, unit: string): string =>
    micros ? `${money(micros, currency, true)}/${unit}` : t("No charge");
  // The defaults are those of proto/src/billing/cpu.rs.
  const cpu = (micros: number | null | undefined, usd: number): string =>
    micros != null || currency === "USD" ? rate(micros ?? usd, currency) : t("None");
  const span = (ms: number | undefined): string => (ms ? duration(ms) : t("None"));
  const flag = (value: boolean | undefined): string => t(value ? "Yes" : "No");
  const limit = (value: number | null | undefined, show: (value: number) => string): string =>
    typeof value === "number" ? show(value) : t("No limit");
  const each = (text: Text, rates: Record<string, number> = {}): [string, string][] =>
    Object.entries(rates).map(([tenant, ppm]) => [t(text, { tenant }), percent(ppm)]);
  return [
    [t("Core without a GPU"), cpu(policy.cpu?.core_micros_per_hour, 40_000)],
    [t("GiB of memory without a GPU"), cpu(policy.cpu?.gib_micros_per_hour, 5_000)],
    [t("Storage"), fee(policy.storage_micros_per_gb_month, t("GB-month"))],
    [t("Cross-zone transfer"), fee(policy.transfer_micros_per_gb, "GB")],
    [t("Minimum charge"), span(policy.minimum)],
    [t("Longest grace period"), span(policy.grace_max)],
    [t("Tax"), `${percent(policy.tax_ppm ?? 0)} (${policy.tax_name})`],
    [t("Tax included in prices"), flag(policy.tax_included)],
    ...each("Tax for {tenant}", policy.tenant_tax),
    ...(policy.commitments ?? []).map(({ months, discount_ppm }): [string, string] => [
      t("{months}-month commitment", { months }),
      t("{percent} discount", { percent: percent(discount_ppm) }),
    ]),
    ...each("Discount for {tenant}", policy.discounts),
    [t("Floating spot prices"), flag(policy.spot_floating)],
    [t("Spot price notice"), span(policy.spot_notice)],
    [t("Spot reclaim notice"), span(policy.reclaim_notice)],
    [t("Free if reclaimed in the first hour"), flag(policy.free_first_hour)],
    [t("SLA credits"), flag(policy.sla_credits)],
    [t("Availability objective"), percent(policy.sla_objective_ppm ?? 999_500)],
    ...(policy.sla_tiers ?? []).map((tier): [string, string] => [
      t("SLA credit below {percent}", { percent: percent(tier.below_ppm) }),
      percent(tier.credit_ppm),
    ]),
    [t("Most lost work credited"), span(policy.lost_work_max ?? 0)],
    [
      t("Credit limit of new tenants"),
      limit(policy.new_tenant_credit_limit_micros, (micros) => money(micros, currency)),
    ],
    [t("GPU quota of new tenants"), limit(policy.new_tenant_devices_max, number)],
    [t("Notice before funds run out"), span(policy.stop_notice)],
    [t("Unpaid volumes kept for"), limit(policy.keep_unpaid, duration)],
    [t("Months of records kept"), policy.keep_months ? number(policy.keep_months) : t("No limit")],
    [t("Seller"), policy.seller || t("None")],
    [t("Seller's tax ID"), policy.seller_tax_id || t("None")],
    [t("Billing time zone"), policy.time_zone || "UTC"],
    [t("Invoice language"), t(policy.language === "zh" ? "Simplified Chinese" : "English")],
    [t("First invoice number"), policy.first_invoice_number || t("None")],
    [t("Days to pay"), limit(policy.due_days, number)],
  ];
}

/** What differs between two tariffs. */
export function differences(now: Pricing, then: Pricing): { name: string; now?: string; later?: string }[] {
  const settings = (pricing: Pricing): Map<string, string> => {
    const { prices, currency } = pricing.tariff;
    const title = (plan: Plan): string => t(PLANS.find(([known]) => known === plan)?.[1] ?? "Plan");
    const listed = prices.map((price): [string, string] => [
      `${price.model} · ${title(price.plan)}`,
      money(price.micros_per_device_hour, currency, true),
    ]);
    return new Map([...listed, ...terms(pricing)]);
  };
  const [before, after] = [settings(now), settings(then)];
  const names = [...new Set([...before.keys(), ...after.keys()])];
  return names
    .map((name) => ({ name, now: before.get(name), later: after.get(name) }))
    .filter(({ now, later }) => now !== later);
}
