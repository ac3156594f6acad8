// The words that customers read in place of the cluster's own. Operators keep those of the manual.

const TERMS: Record<string, string> = {
  "its lease expired": "its time ran out",
  lease: "job",
  leases: "jobs",
  leased: "rented",
  tenant: "account",
  tenants: "accounts",
  placed: "scheduled",
  placement: "run",
  placements: "runs",
  goodput: "productive time",
  tariff: "price list",
};

const CHINESE: Record<string, string> = { 租约: "作业", 租户: "账户", 价目表: "价格表" };

/** Commands and `{names}` match first, so that they stay. So do IDs, flags and paths, such as `lease-7`. */
const ENGLISH_TERM = new RegExp(
  `\`[^\`]*\`|\\{\\w+\\}|(?<![\\w./-])(an? )?(${Object.keys(TERMS).join("|")})(?![\\w/-])`,
  "gi",
);
const CHINESE_TERM = new RegExp(Object.keys(CHINESE).join("|"), "g");

export function forCustomers(text: string): string {
  const english = (found: string, article?: string, term?: string): string => {
    const plain = term && TERMS[term.toLowerCase()];
    if (!plain) return found;
    const phrase = article ? `${/^[aeiou]/.test(plain) ? "an" : "a"} ${plain}` : plain;
    return /^[A-Z]/.test(found) ? phrase.charAt(0).toUpperCase() + phrase.slice(1) : phrase;
  };
  return text.replace(ENGLISH_TERM, english).replace(CHINESE_TERM, (term) => CHINESE[term] ?? term);
}
