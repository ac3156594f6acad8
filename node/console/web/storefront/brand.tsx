// The operator's logo, name and help link.
import type { JSX } from "preact";
import { t } from "../text";
import { brand, storefront } from "./public";

/** The content of a `.brand` element, whose style has the default logo. */
export function Brand({ text = brand() }: { text?: string }): JSX.Element {
  const logo = storefront.value?.logo_url;
  return (
    <>
      {logo && <img src={logo} alt="" />}
      {text}
    </>
  );
}

export function mailLink(address: string): string {
  return `mailto:${encodeURIComponent(address).replace("%40", "@")}`;
}

/** Without a help page, it writes to the support address. */
export function HelpLink(): JSX.Element | null {
  const { help_url, support } = storefront.value ?? {};
  const href = help_url || (support && mailLink(support));
  return href ? (
    <a class="button small" href={href} target="_blank" rel="noreferrer">
      {t("Help")}
    </a>
  ) : null;
}
