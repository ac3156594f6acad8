// Amounts as people type them, by the rules of node/base/src/money.rs. No step uses floating point.
import { t } from "./text";

const PLACES = 6;
const UNITS_MAX = 1_000_000_000n;
const MICROS = 1_000_000n;

/** Currency signs, and the ISO 4217 codes that each can stand for. */
const SIGNS = new Map([
  ["$", ["USD", "AUD", "CAD", "HKD", "MXN", "NZD", "SGD", "TWD"]],
  ["US$", ["USD"]],
  ["€", ["EUR"]],
  ["£", ["GBP"]],
  ["¥", ["CNY", "JPY"]],
  ["￥", ["CNY", "JPY"]],
  ["元", ["CNY", "TWD"]],
  ["RMB", ["CNY"]],
  ["円", ["JPY"]],
  ["₹", ["INR"]],
  ["₩", ["KRW"]],
]);

/** Commas that can only separate thousands. That of `1,000` alone could be a decimal comma. */
const GROUPED = /^\d{1,3}((,\d{3}){2,}\.?|(,\d{3})+\.[\d.]+)$/;

function checkCurrency(written: string, currency: string | undefined): void {
  const codes = SIGNS.get(written) ?? (/^[A-Z]{3}$/.test(written) ? [written] : undefined);
  if (!codes) throw new Error(t("Only a currency sign or code may stand beside the number."));
  if (currency && !codes.includes(currency)) {
    throw new Error(
      t("The amount is in {written}, but {currency} is needed. Nothing is converted.", { written, currency }),
    );
  }
}

/** Returns the micro-units of `2.90`, `.5`, `$1,000.50` or `2.90 USD`. With `currency`, another one is rejected. */
export function parseAmount(typed: string, currency?: string): number {
  // An input method may type full-width digits and signs.
  const text = typed.replace(/[！-～]/g, (wide) => wide.normalize("NFKC"));
  if (/^\D*-/.test(text)) throw new Error(t("An amount cannot be negative."));
  const [, before = "", digits = "", after = ""] = /^([^\d.,]*)([\d.,]*)(.*)$/s.exec(text) ?? [];
  if (digits.includes(",") && !GROUPED.test(digits)) {
    throw new Error(t("The comma is ambiguous. Write decimals with a point, and thousands without a separator."));
  }
  const [whole = "", fraction = "", extra] = digits.replaceAll(",", "").split(".");
  if (!/\d$/.test(digits) || extra !== undefined) throw new Error(t("Enter an amount such as 60 or 2.90."));
  for (const written of [before.trim(), after.trim()]) if (written) checkCurrency(written.toUpperCase(), currency);
  if (/[1-9]/.test(fraction.slice(PLACES))) throw new Error(t("An amount has at most six decimals."));
  const micros = BigInt(whole + fraction.slice(0, PLACES).padEnd(PLACES, "0"));
  if (micros > UNITS_MAX * MICROS) throw new Error(t("An amount is at most {most}.", { most: String(UNITS_MAX) }));
  return Number(micros);
}

/** Writes micro-units for an input, so that `parseAmount` returns them unchanged. No amount is an empty input. */
export function amountText(micros: number | null | undefined): string {
  if (micros === null || micros === undefined) return "";
  const digits = String(micros).padStart(PLACES + 1, "0");
  return `${digits.slice(0, -PLACES)}.${digits.slice(-PLACES).replace(/0{1,4}$/, "")}`;
}
