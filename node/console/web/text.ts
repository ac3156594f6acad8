// Translations. The English text is the key, so the type checker rejects one that has no Chinese form.
import { forCustomers } from "./glossary";
import { language } from "./preferences";
import { seesAllTenants, session } from "./session";
import { arrays } from "./zh/arrays";
import { autoTopUp } from "./zh/auto-top-up";
import { billing } from "./zh/billing";
import { errors } from "./zh/errors";
import { events } from "./zh/events";
import { health } from "./zh/health";
import { home } from "./zh/home";
import { leases } from "./zh/leases";
import { operator } from "./zh/operator";
import { rent } from "./zh/rent";
import { services } from "./zh/services";
import { shell } from "./zh/shell";
import { storefront } from "./zh/storefront";
import { team } from "./zh/team";
import { workspaces } from "./zh/workspaces";

const chinese = {
  ...arrays,
  ...autoTopUp,
  ...billing,
  ...errors,
  ...events,
  ...health,
  ...home,
  ...leases,
  ...operator,
  ...rent,
  ...services,
  ...shell,
  ...storefront,
  ...team,
  ...workspaces,
};

export type Text = keyof typeof chinese;

/** The `{names}` that hold a sentence of the server. Others hold users' text, which is never reworded. */
const SENTENCES = new Set(["reason", "detail", "what"]);

/** Puts a sentence into the reader's vocabulary. */
export function reworded(text: string): string {
  return session.value && seesAllTenants() ? text : forCustomers(text);
}

/** Translates a text and fills in its `{names}`. */
export function t(text: Text, values: Record<string, string | number> = {}): string {
  const template = reworded(language.value === "en" ? text : chinese[text]);
  const fill = (_: string, name: string): string => (SENTENCES.has(name) ? reworded : String)(String(values[name]));
  return template.replace(/\{(\w+)\}/g, fill);
}

/** Translates a word or a sentence that the API sent, such as a status; an unknown one stays in English. */
export function word(text: string): string {
  return Object.hasOwn(chinese, text) ? t(text as Text) : reworded(text);
}
