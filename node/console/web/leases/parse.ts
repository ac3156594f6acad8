// Durations and amounts as people type them. The spellings are those of the CLI, and Chinese units.
import { t } from "../text";

const [SECOND, MINUTE, HOUR, DAY] = [1_000, 60_000, 3_600_000, 86_400_000];
const DURATION_MAX = 400 * DAY;
const AMOUNT_MAX = 1e15;
const TOKENS_MAX = 1e15;

const UNITS: [RegExp, number][] = [
  [/^(ms|msecs?|milliseconds?|毫秒)$/, 1],
  [/^(s|secs?|seconds?|秒钟?)$/, SECOND],
  [/^(m|mins?|minutes?|分钟?)$/, MINUTE],
  [/^(h|hrs?|hours?|个?小时|时)$/, HOUR],
  [/^(d|days?|天)$/, DAY],
  [/^(w|wks?|weeks?|周)$/, 7 * DAY],
];

/** Turns the full-width digits and signs of an input method into ASCII. */
function normalize(text: string): string {
  return text.normalize("NFKC").trim();
}

/** Reads Slurm's `H:M:S`, `D-H`, `D-H:M` and `D-H:M:S`. */
function slurm(text: string): number | undefined {
  const match = /^(?:(\d+)-)?(\d+)(?::(\d+))?(?::(\d+))?$/.exec(text);
  if (!match || (match[1] ? Number(match[2]) >= 24 : !match[4])) return undefined;
  return [DAY, HOUR, MINUTE, SECOND].reduce((sum, size, index) => sum + size * Number(match[index + 1] ?? 0), 0);
}

/** Returns `NaN` unless the whole text is numbers with units. */
function withUnits(text: string): number {
  let [total, read] = [0, 0];
  for (const [part, count, unit = ""] of text.matchAll(/(\d+(?:\.\d+)?|\.\d+)\s*(\p{L}+),?\s*(?:and )?/guy)) {
    total += Number(count) * (UNITS.find(([names]) => names.test(unit.toLowerCase()))?.[1] ?? Number.NaN);
    read += part.length;
  }
  // A lone capital M could mean months.
  return read && read === text.length && !/^[\d.\s]+M$/.test(text) ? Math.round(total) : Number.NaN;
}

/** Returns milliseconds. */
export function parseUnboundedDuration(text: string): number {
  const ms = slurm(normalize(text)) ?? withUnits(normalize(text));
  if (Number.isNaN(ms)) throw new Error(t("Use numbers with units, such as 2h, 90min or 1d 12h."));
  return ms;
}

/** Like `parseUnboundedDuration`, within the limits of a lease. */
export function parseDuration(text: string): number {
  const ms = parseUnboundedDuration(text);
  if (ms < SECOND || ms > DURATION_MAX) throw new Error(t("Use between 1 second and 400 days."));
  return ms;
}

/** Formats a duration exactly, for a command line. */
export function spellDuration(ms: number): string {
  const parts = {
    d: ms / DAY,
    h: (ms % DAY) / HOUR,
    m: (ms % HOUR) / MINUTE,
    s: (ms % MINUTE) / SECOND,
    ms: ms % SECOND,
  };
  return Object.entries(parts)
    .map(([unit, count]) => (count >= 1 ? Math.floor(count) + unit : ""))
    .join("");
}

function signsOf(currency: string): string[] {
  const sign = (locale: string, currencyDisplay: "symbol" | "narrowSymbol"): string =>
    new Intl.NumberFormat(locale, { style: "currency", currency, currencyDisplay }).format(0).replace(/[\d.,\s]/g, "");
  const local: Record<string, string[]> = { CNY: ["元", "RMB"], TWD: ["元"], JPY: ["円"] };
  return ["", currency, sign("en", "narrowSymbol"), sign("zh-CN", "symbol"), ...(local[currency] ?? [])];
}

/** Returns micro-units. Like the CLI, it rejects `1,000` and `2,90`, whose comma is ambiguous. */
export function parseAmount(text: string, currency: string): number {
  const match = /^([^\d.,-]*)(\d*|\d{1,3}(?:(?:,\d{3}){2,}|,\d{3}(?=\.)))(?:\.(\d{1,6}))?([^\d.,-]*)$/.exec(
    normalize(text),
  );
  const [, before = "", whole = "", fraction = "", after = ""] = match ?? [];
  const micros = Number(whole.replaceAll(",", "") + fraction.padEnd(6, "0"));
  if (!micros) throw new Error(t("Use an amount above zero without a comma, such as 60 or 0.25."));
  if (![before, after].every((sign) => signsOf(currency).includes(sign.trim().toUpperCase())))
    throw new Error(t("This cluster bills in {currency}.", { currency }));
  if (micros > AMOUNT_MAX) throw new Error(t("Use at most {most}.", { most: AMOUNT_MAX / 1e6 }));
  return micros;
}

export function parseCount(text: string, most: number): number {
  const count = /^\d+$/.test(normalize(text)) ? Number(normalize(text)) : 0;
  if (count < 1 || count > most) throw new Error(t("Use a whole number from 1 to {most}.", { most }));
  return count;
}

/** Reads `200000`, `5,000,000` or `1.5M`. */
export function parseTokenCount(text: string): number {
  const [, digits = "", unit = ""] = /^(\d{1,3}(?:,\d{3})+|\d*\.?\d+)\s*([kmb万亿]?)$/i.exec(normalize(text)) ?? [];
  const scale = { k: 1e3, m: 1e6, b: 1e9, 万: 1e4, 亿: 1e8 }[unit.toLowerCase()] ?? 1;
  const count = Math.round(Number(digits.replaceAll(",", "")) * scale);
  if (count < 1 || count >= TOKENS_MAX) throw new Error(t("Use a number of tokens, such as 200000 or 5M."));
  return count;
}
