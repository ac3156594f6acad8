// Reading, changing and comparing tariffs.
import { api, body, type Schemas } from "../api/client";
import { money } from "../format";
import { type Text, t } from "../text";
import { SETTINGS, shownText } from "./settings";

export type Plan = Schemas["Plan"];
type Tariff = Schemas["Tariff"];
export type Pricing = Pick<Schemas["PricingView"], "tariff" | "policy">;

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

export function withPrices(tariff: Tariff, version: number, model: string, changes: Changes): Tariff {
  const prices = tariff.prices.filter((price) => price.model !== model || !changes.has(price.plan));
  for (const [plan, micros] of changes)
    if (micros !== null) prices.push({ model, plan, micros_per_device_hour: micros });
  return { ...tariff, version, prices };
}

/** Responses omit some default settings, and `PUT` leaves omitted ones unchanged, so they are reset explicitly. */
function withExplicitDefaults(current: Pricing["policy"], next: Pricing["policy"]): Pricing["policy"] {
  const initial = ([name, value]: [string, unknown]): [string, unknown] => {
    if (typeof value === "object") return [name, Array.isArray(value) ? [] : {}];
    return [name, typeof value === "boolean" ? false : null];
  };
  return { ...Object.fromEntries(Object.entries(current).map(initial)), ...next };
}

/**
 * Changes the newest tariff, and with `scheduledToo` the scheduled one. The version detects a concurrent change.
 * Returns the cluster's name for the model, which may have been typed as an alias.
 */
export async function setPrices(modelInput: string, changes: Changes, scheduledToo: boolean): Promise<string> {
  const { tariff: before } = await body(api.GET("/v1/pricing"));
  // Unlike `PUT /v1/pricing`, this keeps the policy and a scheduled tariff.
  await api.PUT("/v1/tariff", { body: { tariff: withPrices(before, before.version + 1, modelInput, changes) } });
  const { scheduled, tariff, policy } = await body(api.GET("/v1/pricing"));
  const isNew = (now: Schemas["Price"]): boolean => now.micros_per_device_hour !== price(before, now.model, now.plan);
  const isListed = tariff.prices.some(({ model }) => model === modelInput);
  const model = isListed ? modelInput : (tariff.prices.find(isNew)?.model ?? modelInput);
  if (scheduled && scheduledToo) {
    await api.PUT("/v1/pricing", {
      body: {
        ...scheduled,
        policy: withExplicitDefaults(policy, scheduled.policy),
        tariff: withPrices(scheduled.tariff, tariff.version + 1, model, changes),
      },
    });
  }
  return model;
}

/** What differs between two tariffs. */
export function differences(now: Pricing, then: Pricing): { name: string; now?: string; later?: string }[] {
  const settings = (pricing: Pricing): Map<string, string> => {
    const { prices, currency } = pricing.tariff;
    const title = (plan: Plan): string => t(PLANS.find(([known]) => known === plan)?.[1] ?? "Plan");
    // A new currency removes most prices, which would bury those that stay.
    const isRemoved = ({ model, plan }: Schemas["Price"]): number =>
      Number(price(then.tariff, model, plan) === undefined);
    const listed = prices
      .toSorted((one, other) => isRemoved(one) - isRemoved(other))
      .map((price): [string, string] => [
        `${price.model} · ${title(price.plan)}`,
        money(price.micros_per_device_hour, currency, true),
      ]);
    const terms = SETTINGS.map((setting): [string, string] => [
      t(setting.label),
      shownText(pricing.policy, setting, currency),
    ]);
    return new Map([[t("Currency"), currency], ...terms, ...listed]);
  };
  const [before, after] = [settings(now), settings(then)];
  const names = [...new Set([...before.keys(), ...after.keys()])];
  return names
    .map((name) => ({ name, now: before.get(name), later: after.get(name) }))
    .filter(({ now, later }) => now !== later);
}
