// Amounts, times and sizes in the user's language.
import { language } from "./preferences";
import { t } from "./text";

const formats = new Map<string, Intl.NumberFormat>();

export function number(value: number, options: Intl.NumberFormatOptions = {}): string {
  const key = language.value + JSON.stringify(options);
  const format = formats.get(key) ?? new Intl.NumberFormat(language.value, options);
  formats.set(key, format);
  return format.format(value);
}

/** Shows whole cents, or with `exact` every micro-unit. An amount below a cent keeps its digits. */
export function money(micros: number, currency: string, exact = false): string {
  const digits = exact || (micros !== 0 && Math.abs(micros) < 10_000) ? { maximumFractionDigits: 6 } : {};
  return number(micros / 1e6, { style: "currency", currency, roundingMode: "halfEven", ...digits });
}

export function rate(microsPerHour: number, currency: string): string {
  return t("{amount}/h", { amount: money(microsPerHour, currency) });
}

export function time(ms: number): string {
  return new Date(ms).toLocaleString(language.value, { dateStyle: "medium", timeStyle: "medium", hourCycle: "h23" });
}

const UNITS = [
  ["day", 86_400_000],
  ["hour", 3_600_000],
  ["minute", 60_000],
  ["second", 1_000],
] as const;

/** The two largest units, such as `2h 5m`. */
export function duration(ms: number): string {
  const part = (value: number, unit: string): string =>
    number(value, { style: "unit", unit, unitDisplay: "narrow", maximumFractionDigits: 1 });
  const first = UNITS.findIndex(([, size]) => ms >= size);
  const [large, small] = [UNITS[first], UNITS[first + 1]];
  if (!large || !small) return part(Math.max(0, ms) / 1_000, "second");
  const rest = Math.floor((ms % large[1]) / small[1]);
  return part(Math.floor(ms / large[1]), large[0]) + (rest ? ` ${part(rest, small[0])}` : "");
}

export function bytes(count: number): string {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, count)) / 10));
  return `${number(count / 1024 ** power, { maximumFractionDigits: 1 })} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}
