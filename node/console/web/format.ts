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

export function share(part: number, whole: number): string {
  return number(whole && part / whole, { style: "percent", minimumFractionDigits: 1, maximumFractionDigits: 1 });
}

/** ISO 4217's decimals, as in proto/src/billing/money.rs. Those of `Intl` differ, for example for IQD and RSD. */
function decimals(currency: string): number {
  if (/BIF|CLP|DJF|GNF|ISK|JPY|KMF|KRW|PYG|RWF|UGX|VND|VUV|XAF|XOF|XPF/.test(currency)) return 0;
  return /BHD|IQD|JOD|KWD|LYD|OMR|TND/.test(currency) ? 3 : 2;
}

/** Rounds micro-units to the currency's minor unit. Ties round to even. */
export function round(micros: number, currency: string): number {
  const unit = 10 ** (6 - decimals(currency));
  const below = Math.floor(micros / unit);
  const twice = 2 * (micros - below * unit);
  return (below + Number(twice > unit || (twice === unit && below % 2 !== 0))) * unit;
}

/** Shows the currency's decimals, and with `exact` any further ones, as proto/src/billing/display.rs does. */
export function money(micros: number, currency: string, exact = false, options: Intl.NumberFormatOptions = {}): string {
  const digits = { minimumFractionDigits: decimals(currency), maximumFractionDigits: 6 };
  const units = (exact ? micros : round(micros, currency)) / 1e6;
  return number(units, { style: "currency", currency, signDisplay: "negative", ...digits, ...options });
}

/** Returns a function that rounds each amount by the running total, as on an invoice, so that the rows add up. */
export function runningTotal(currency: string): (micros: number) => number {
  let sum = 0;
  return (micros) => {
    sum += micros;
    return round(sum, currency) - round(sum - micros, currency);
  };
}

export function rate(microsPerHour: number, currency: string): string {
  return t("{amount}/h", { amount: money(microsPerHour, currency, true) });
}

export function time(ms: number, timeZone?: string): string {
  return new Date(ms).toLocaleString(language.value, {
    // The longer Chinese form breaks in the middle of a date.
    dateStyle: language.value === "en" ? "medium" : "short",
    timeStyle: "medium",
    hourCycle: "h23",
    timeZone,
  });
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
