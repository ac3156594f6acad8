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

/** The exact rate, for quotes and bills. */
export function rate(microsPerHour: number, currency: string): string {
  return t("{amount}/h", { amount: money(microsPerHour, currency, true) });
}

/** A rate for a price tag, rounded up to the currency's minor unit. A small one keeps two significant digits. */
export function price(microsPerHour: number, currency: string): string {
  const digits = String(Math.ceil(microsPerHour)).length;
  const unit = 10 ** Math.max(0, Math.min(6 - decimals(currency), digits - 2));
  return rate(Math.ceil(microsPerHour / unit) * unit, currency);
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

/** The two largest units, such as `2h 5m`, or in a sentence `2 hours 5 minutes`. */
export function duration(ms: number, unitDisplay: "narrow" | "long" = "narrow"): string {
  const part = (value: number, unit: string): string =>
    number(value, { style: "unit", unit, unitDisplay, maximumFractionDigits: 1 });
  const first = UNITS.findIndex(([, size]) => ms >= size);
  const [large, small] = [UNITS[first], UNITS[first + 1]];
  if (!large || !small) return part(Math.max(0, ms) / 1_000, "second");
  const rest = Math.floor((ms % large[1]) / small[1]);
  return part(Math.floor(ms / large[1]), large[0]) + (rest ? ` ${part(rest, small[0])}` : "");
}

/** In binary units, as quotas and the CLI have them. */
export function bytes(count: number): string {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, count)) / 10));
  return `${number(count / 1024 ** power, { maximumFractionDigits: 1 })} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** In decimal units, as storage is priced. */
export function size(bytes: number): string {
  const rounded = Number(bytes.toPrecision(3));
  const power = Math.min(4, Math.floor(Math.log10(Math.max(1, rounded)) / 3));
  return `${number(rounded / 1000 ** power, { maximumFractionDigits: 1 })} ${["B", "kB", "MB", "GB", "TB"][power]}`;
}

/** System memory as it is sold, where a GB is 1,024 MB. */
export function memory(mib: number): string {
  return mib < 1_024 ? `${number(mib)} MB` : `${number(Math.round(mib / 1_024))} GB`;
}

/** GPU memory as its maker states it. The driver reports a little less, and with ECC on GDDR memory 1/16 less. */
export function gpuMemory(mib: number): string {
  const withEcc = (mib * 16) / 15;
  const isEcc = Math.abs(withEcc - Math.round(withEcc / 8_192) * 8_192) < 64;
  return memory(mib < 1_024 ? mib : isEcc ? withEcc : Math.ceil(mib / 1_024) * 1_024);
}

export function cores(milli: number): string {
  return number(milli / 1_000, milli < 1_000 ? { maximumSignificantDigits: 1 } : { maximumFractionDigits: 0 });
}

const SPELLINGS = ["Ti", "PCIe", "Ada", "Laptop", "Quadro", "Blackwell", "Server", "Workstation", "Max", "HBM3e"];

/** A model as its maker writes it: `rtx4070-ti` is RTX 4070 Ti, and `a100-1g-10gb` is A100 1g.10gb. */
export function gpuName(model: string): string {
  const spell = (part: string): string =>
    /^\d+g\./.test(part)
      ? part
      : (SPELLINGS.find((known) => known.toLowerCase() === part) ??
        part.toUpperCase().replace(/^([RG]TX)(?=\d)|^(\d+)(?=GB$)/, "$& "));
  return model
    .replace(/\b(\d+g)-(\d+gb)\b/, "$1.$2")
    .split("-")
    .map(spell)
    .join(" ");
}

/** Such as `8 × H100`, or `1 × A100 / H100` for either model. */
export function gpuCount(count: number | string, models: string[]): string {
  return `${count} × ${models.map(gpuName).join(" / ") || "GPU"}`;
}
