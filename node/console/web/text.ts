// Translations. The English text is the key, so the type checker rejects one that has no Chinese form.
import { language } from "./preferences";
import { arrays } from "./zh/arrays";
import { autoTopUp } from "./zh/auto-top-up";
import { billing } from "./zh/billing";
import { errors } from "./zh/errors";
import { events } from "./zh/events";
import { health } from "./zh/health";
import { home } from "./zh/home";
import { leases } from "./zh/leases";
import { operator } from "./zh/operator";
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
  ...services,
  ...shell,
  ...storefront,
  ...team,
  ...workspaces,
};

export type Text = keyof typeof chinese;

/** Translates a text and fills in its `{names}`. */
export function t(text: Text, values: Record<string, string | number> = {}): string {
  const template: string = language.value === "en" ? text : chinese[text];
  return template.replace(/\{(\w+)\}/g, (_, name: string) => String(values[name]));
}

/** Translates a word that the API sent, such as a status; one from a newer server stays as it is. */
export function word(text: string): string {
  return Object.hasOwn(chinese, text) ? t(text as Text) : text;
}
