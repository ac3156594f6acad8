// The main navigation, in collapsible groups.
import type { JSX } from "preact";
import { link } from "./location";
import type { Route } from "./pages";
import { seesAllTenants } from "./session";
import { type Text, t } from "./text";

/** Outlines on a 16 × 16 grid. */
const ICONS: Partial<Record<Text, string>> = {
  Home: "M2 7.5 8 2l6 5.5V14h-4v-4H6v4H2z",
  Rent: "M4 4h8v8H4zM6 1v3m4-3v3M6 12v3m4-3v3M1 6h3m-3 4h3m8-4h3m-3 4h3",
  Account: "M1 3h14v10H1zM1 6h14M4 10h3",
  Team: "M3 7h10v7H3zM5 7V5a3 3 0 0 1 6 0v2",
  Business: "M2 2v12h12M5 10l3-4 2 2 4-4",
  Shop: "M1.5 6 3 2h10l1.5 4zM3 6v8h10V6M6.5 14v-4h3v4",
  Hardware: "M2 2h12v5H2zM2 9h12v5H2zM4 4.5h2m-2 7h2",
  Workloads: "M1.5 2.5h13v11h-13zM6.5 5.5l4 2.5-4 2.5z",
  System: "M2 4h12M2 8h12M2 12h12M5 2.5v3m6 1v3m-4 1v3",
};

/** An operator's groups. The others follow them, folded until one of their pages is open. */
const DAILY: Text[] = ["Business", "Shop", "Hardware", "Workloads"];

function Title({ text }: { text: Text }): JSX.Element {
  return (
    <>
      <svg viewBox="0 0 16 16" aria-hidden="true">
        <path d={ICONS[text]} />
      </svg>
      {t(text)}
    </>
  );
}

export function Menu({ routes, path }: { routes: Route[]; path: string }): JSX.Element {
  const groupOf = ({ menu }: Route): Text | undefined => (seesAllTenants() && menu?.[2]) || menu?.[0];
  const groups = new Set([...(seesAllTenants() ? DAILY : []), ...routes.flatMap((route) => groupOf(route) ?? [])]);
  const isCurrent = (route: Route): boolean =>
    path === route.path || (route.path !== "/gpus" && path.startsWith(`${route.path}/`));
  const isOpen = (group: Text): boolean =>
    !seesAllTenants() || DAILY.includes(group) || routes.some((route) => groupOf(route) === group && isCurrent(route));
  return (
    <nav aria-label={t("Main navigation")}>
      <a class="group" href={link("/")} aria-current={path === "/" ? "page" : undefined}>
        <Title text="Home" />
      </a>
      {[...groups].map((group) => (
        <details key={group} open={isOpen(group)}>
          <summary class="group">
            <Title text={group} />
          </summary>
          {routes.map(
            (route) =>
              route.menu &&
              groupOf(route) === group && (
                <a key={route.path} href={link(route.path)} aria-current={isCurrent(route) ? "page" : undefined}>
                  {t(route.menu[1])}
                </a>
              ),
          )}
        </details>
      ))}
    </nav>
  );
}
