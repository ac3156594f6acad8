// Every setting of the billing policy: its name, and how it is shown, edited and parsed.
import { amountText, parseAmount } from "../amount";
import type { Schemas } from "../api/client";
import { duration, money } from "../format";
import { parseUnboundedDuration, spellDuration } from "../leases/parse";
import { type Text, t } from "../text";

export type Policy = Schemas["BillingPolicy"];

interface InputType<T = unknown> {
  /** Its text in an input. */
  text(value: T): string;
  parse(text: string, currency: string, before?: T): T;
  show?(value: T, currency: string): string;
  choices?: [value: string, title: Text][];
  rows?: number;
}

export interface Setting {
  path: keyof Policy | `cpu.${keyof Schemas["CpuTerms"]}` | `reservations.${keyof Schemas["ReservationTerms"]}`;
  label: Text;
  kind: InputType;
  /** What an empty input means, if the setting can be unset. */
  unset?: Text;
  hint?: Text;
}

/** Returns the parts per million of `6`, `8.875%` or `６％`. */
export function parsePercent(text: string): number {
  const digits = /^(\d+|\d*\.\d{1,4})\s*%?$/.exec(text.normalize("NFKC").trim())?.[1];
  if (!digits || Number(digits) > 100) throw new Error(t("Enter a percentage from 0 to 100, such as 6 or 8.875."));
  return Math.round(Number(digits) * 1e4);
}

const AMOUNT: InputType<number> = {
  text: amountText,
  parse: (text, currency) => parseAmount(text || "0", currency),
  show: (micros, currency) => money(micros, currency, true),
};
const PERCENT: InputType<number> = { text: (ppm) => `${ppm / 1e4}%`, parse: (text) => parsePercent(text || "0") };
const TEXT: InputType<string> = { text: String, parse: String };
const COUNT: InputType<number> = {
  text: String,
  parse(text) {
    if (!/^\d{1,9}$/.test(text.normalize("NFKC"))) throw new Error(t("Enter a whole number."));
    return Number(text.normalize("NFKC"));
  },
};
const DURATION: InputType<number> = {
  text: (ms) => spellDuration(ms) || "0s",
  parse: (text) => (/^0*$/.test(text) ? 0 : parseUnboundedDuration(text)),
  // `duration` drops small units, which would hide a change.
  show: (ms) => (/^\d+[dhms]$/.test(spellDuration(ms)) ? duration(ms) : spellDuration(ms)),
};
/** The largest quota, which stands for no limit. */
const STORAGE_MAX = Number.MAX_SAFE_INTEGER;
/** Largest first. */
const SIZE_UNITS = Object.entries({ TiB: 2 ** 40, TB: 1e12, GiB: 2 ** 30, GB: 1e9, MiB: 2 ** 20, MB: 1e6, B: 1 });
const STORAGE: InputType<number> = {
  text(bytes) {
    if (bytes === 0 || bytes === STORAGE_MAX) return bytes ? "none" : "0";
    const [unit, size] = SIZE_UNITS.find(([, size]) => bytes % size === 0) ?? ["B", 1];
    return `${bytes / size}${unit}`;
  },
  parse(typed) {
    const text = typed.normalize("NFKC").toLowerCase();
    if (/^(none|any|unlimited|不限)$/.test(text)) return STORAGE_MAX;
    const [, count, prefix = "", binary] = /^(\d*\.?\d+)\s*(?:b|([kmgt])(i?)b?)$/.exec(text) ?? [];
    const bytes =
      text === "0" ? 0 : Number(count) * (binary ? 1024 : 1000) ** (prefix ? "kmgt".indexOf(prefix) + 1 : 0);
    if (!(bytes <= STORAGE_MAX)) throw new Error(t("Enter a size with its unit, such as 500GB or 2TiB, or none."));
    return Math.round(bytes);
  },
  show: (bytes) => (bytes === STORAGE_MAX ? t("No limit") : STORAGE.text(bytes)),
};
const FLAG: InputType<boolean> = {
  text: (on) => (on ? "on" : ""),
  parse: Boolean,
  choices: [
    ["", "No"],
    ["on", "Yes"],
  ],
};
const LANGUAGE: InputType<string | null> = {
  text: (code) => (code === "zh" ? code : ""),
  parse: (text) => text || null,
  choices: [
    ["", "English"],
    ["zh", "Simplified Chinese"],
  ],
};

function pairs<K, V>(text: string, keys: InputType<K>, values: InputType<V>): Map<K, V> {
  const found = new Map<K, V>();
  for (const line of text.split("\n").filter((line) => line.trim())) {
    const [, key, value] = /^([^\s=:：＝]+)[\s=:：＝]+([^\s=:：＝].*)$/.exec(line.trim()) ?? [];
    if (!key || !value) throw new Error(t("Write two values on each line, with = between them."));
    if (found.has(keys.parse(key, ""))) throw new Error(t("{name} appears twice.", { name: key }));
    found.set(keys.parse(key, ""), values.parse(value, ""));
  }
  return found;
}

function byTenant<T>(kind: InputType<T>): InputType<Record<string, T>> {
  return {
    rows: 3,
    text: (all) =>
      Object.entries(all)
        .map(([tenant, value]) => `${tenant} = ${kind.text(value)}`)
        .sort()
        .join("\n"),
    parse: (text) => Object.fromEntries(pairs(text, TEXT, kind)),
  };
}

/** A list of percentages, sorted by the field `key`. */
function tiers(key: string, kind: InputType<number>, share: string): InputType<Record<string, number>[]> {
  return {
    rows: 3,
    text: (all) => all.map((tier) => `${kind.text(tier[key] ?? 0)} = ${PERCENT.text(tier[share] ?? 0)}`).join("\n"),
    parse: (text, _, before) =>
      [...pairs(text, kind, PERCENT)]
        .sort(([one], [other]) => one - other)
        .map(([at, ppm]) => ({ ...before?.find((tier) => tier[key] === at), [key]: at, [share]: ppm })),
  };
}

const PER_TENANT = "One on each line, such as blue = 10%.";

export const GROUPS: [Text, Setting[]][] = [
  [
    "New tenants",
    [
      {
        path: "new_tenant_credit_limit_micros",
        label: "Credit limit of new tenants",
        kind: AMOUNT,
        unset: "No limit",
        hint: "0 for prepaid. Those who sign up are always prepaid.",
      },
      { path: "new_tenant_devices_max", label: "GPU quota of new tenants", kind: COUNT, unset: "No limit" },
      {
        path: "new_tenant_storage_bytes_max",
        label: "Storage quota of new tenants",
        kind: STORAGE,
        unset: "4 TiB if sandboxed",
        hint: "Such as 500GB, or none for no limit.",
      },
      {
        path: "trial_credit_micros",
        label: "Trial credit",
        kind: AMOUNT,
        unset: "None",
        hint: "Given once to each person who signs up.",
      },
    ],
  ],
  [
    "Discounts",
    [
      {
        path: "commitments",
        label: "Commitment discounts by months",
        kind: tiers("months", COUNT, "discount_ppm"),
        hint: "One on each line, such as 12 = 40%.",
      },
      { path: "discounts", label: "Tenants’ discounts", kind: byTenant(PERCENT), hint: PER_TENANT },
    ],
  ],
  [
    "Reservations and commitments",
    [
      {
        path: "reservations.shortest",
        label: "Shortest reservation",
        kind: DURATION,
        unset: "1 minute; 1 day for self-service",
      },
      {
        path: "reservations.ahead_max",
        label: "Longest time ahead",
        kind: DURATION,
        unset: "90 days; 7 for self-service",
      },
      {
        path: "reservations.per_tenant",
        label: "Reservations per tenant",
        kind: COUNT,
        unset: "64; 4 for self-service",
      },
      { path: "reservations.trial_credit", label: "Payable with trial credit", kind: FLAG },
    ],
  ],
  [
    "Tax",
    [
      { path: "tax_name", label: "Name of the tax", kind: TEXT },
      { path: "tax_ppm", label: "Tax rate", kind: PERCENT },
      { path: "tax_included", label: "Tax included in prices", kind: FLAG },
      { path: "tenant_tax", label: "Tenants’ tax rates", kind: byTenant(PERCENT), hint: PER_TENANT },
      {
        path: "tenant_tax_ids",
        label: "Tenants’ tax IDs",
        kind: byTenant(TEXT),
        hint: "One on each line, such as blue = GB123456789.",
      },
    ],
  ],
  [
    "Invoices",
    [
      { path: "seller", label: "Seller", kind: { ...TEXT, rows: 3 }, hint: "Name and address on invoices" },
      { path: "seller_tax_id", label: "Seller's tax ID", kind: TEXT, unset: "None" },
      { path: "time_zone", label: "Billing time zone", kind: TEXT, unset: "UTC", hint: "Such as Asia/Shanghai." },
      { path: "language", label: "Invoice language", kind: LANGUAGE },
      {
        path: "first_invoice_number",
        label: "First invoice number",
        kind: TEXT,
        unset: "None",
        hint: "Such as INV-000001.",
      },
      { path: "due_days", label: "Days to pay", kind: COUNT, unset: "No limit" },
      { path: "credit_notes", label: "Credit notes", kind: FLAG },
      { path: "gpu_hours", label: "Quantities in GPU hours", kind: FLAG },
      { path: "csv_bom", label: "CSV for Excel", kind: FLAG },
      { path: "keep_months", label: "Months of records kept", kind: COUNT, unset: "No limit" },
    ],
  ],
  [
    "Fees and rules",
    [
      { path: "storage_micros_per_gb_month", label: "Storage per GB-month", kind: AMOUNT },
      { path: "transfer_micros_per_gb", label: "Cross-zone transfer per GB", kind: AMOUNT },
      { path: "minimum", label: "Minimum charge", kind: DURATION, hint: "Such as 2h, 90min or 1d 12h." },
      { path: "grace_max", label: "Longest grace period", kind: DURATION },
      { path: "stop_notice", label: "Notice before funds run out", kind: DURATION },
      {
        path: "service_notice",
        label: "Notice of new prices for services",
        kind: DURATION,
        unset: "7 days by default",
      },
      { path: "keep_unpaid", label: "Unpaid volumes kept for", kind: DURATION, unset: "No limit" },
    ],
  ],
  [
    "Leases without a GPU",
    [
      { path: "cpu.core_micros_per_hour", label: "Core per hour", kind: AMOUNT, unset: "0.04, in USD only" },
      { path: "cpu.gib_micros_per_hour", label: "GiB of memory per hour", kind: AMOUNT, unset: "0.005, in USD only" },
      { path: "cpu.leases_max", label: "Leases without a GPU per tenant", kind: COUNT, unset: "8 by default" },
    ],
  ],
  [
    "Spot",
    [
      { path: "spot_floating", label: "Floating spot prices", kind: FLAG },
      { path: "spot_notice", label: "Spot price notice", kind: DURATION },
      { path: "reclaim_notice", label: "Spot reclaim notice", kind: DURATION },
      { path: "free_first_hour", label: "Free if reclaimed in the first hour", kind: FLAG },
    ],
  ],
  [
    "Availability",
    [
      { path: "sla_credits", label: "SLA credits", kind: FLAG },
      { path: "sla_objective_ppm", label: "Availability objective", kind: PERCENT, unset: "99.95% by default" },
      { path: "lost_work_max", label: "Most lost work credited", kind: DURATION, unset: "None" },
      {
        path: "sla_tiers",
        label: "Custom SLA tiers",
        kind: tiers("below_ppm", PERCENT, "credit_ppm"),
        hint: "99% = 25% credits a quarter below 99% availability.",
      },
    ],
  ],
];

export const SETTINGS = GROUPS.flatMap(([, settings]) => settings);

type JsonObject = Record<string, unknown>;

function read(policy: Policy, { path }: Setting): unknown {
  return path.split(".").reduce<unknown>((value, name) => (value as JsonObject | undefined)?.[name], policy);
}

export function inputText(policy: Policy, setting: Setting): string {
  const value = read(policy, setting);
  return value == null ? "" : setting.kind.text(value);
}

export function shownText(policy: Policy, setting: Setting, currency: string): string {
  const [{ kind, unset }, text] = [setting, inputText(policy, setting)];
  const choice = kind.choices?.find(([value]) => value === text);
  if (choice) return t(choice[1]);
  return text ? (kind.show?.(read(policy, setting), currency) ?? text) || t("None") : t(unset ?? "None");
}

/** Returns the policy with one setting changed. Every other field is preserved, whether or not the console knows it. */
export function withSetting(policy: Policy, setting: Setting, text: string, currency: string): Policy {
  const value = setting.unset && !text ? null : setting.kind.parse(text, currency, read(policy, setting));
  const [name = "", inner] = setting.path.split(".");
  return { ...policy, [name]: inner ? { ...((policy as JsonObject)[name] as JsonObject), [inner]: value } : value };
}
