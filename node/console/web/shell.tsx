// The frame around every page: menu, account, and banners about the connection.
import type { JSX } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { AccountBar } from "./account-bar";
import { noQuorum } from "./api/client";
import { offline } from "./api/live";
import { useQuery } from "./api/query";
import { CommitmentWarnings, FundsWarning, useOwnAccount } from "./home/funds";
import { OperatorHome } from "./home/operator";
import { TenantHome } from "./home/tenant";
import { currentUrl, link } from "./location";
import { Menu } from "./menu";
import { ROUTES, type Route } from "./pages";
import { seesAllTenants } from "./session";
import { SignInOutcome } from "./sign-in";
import { Brand } from "./storefront/brand";
import { loadStorefront } from "./storefront/public";
import { t } from "./text";
import { Page } from "./ui/layout";
import { Empty } from "./ui/states";

function Banner({ path }: { path: string }): JSX.Element {
  useOwnAccount();
  const stale = t(
    "The cluster has no quorum. You see this node’s last state, and changes will fail until a majority of voters is back.",
  );
  const text = offline.value ? t("Cannot reach the cluster. Reconnecting…") : noQuorum.value && stale;
  return (
    <div class="notices" role="status">
      {text && <p class="banner">{text}</p>}
      <SignInOutcome />
      {path !== "/top-up" && <FundsWarning />}
      <CommitmentWarnings />
    </div>
  );
}

export function Shell(): JSX.Element {
  const path = currentUrl.value.pathname;
  useQuery(null, loadStorefront);
  const routes = ROUTES.filter((route) => route.allowed?.() ?? true);
  const home: Route = { path: "/", view: seesAllTenants() ? OperatorHome : TenantHome };
  const route =
    path === "/"
      ? home
      : routes.find((route) => (route.path.endsWith("/") ? path.startsWith(route.path) : path === route.path));
  const [open, setOpen] = useState(false);
  const main = useRef<HTMLElement>(null);
  const shown = useRef(path);
  useEffect(() => {
    if (shown.current === path) return;
    shown.current = path;
    setOpen(false);
    // A screen reader starts at the new page rather than staying in the menu.
    main.current?.focus({ preventScroll: true });
    scrollTo(0, 0);
  }, [path]);
  return (
    <div class="shell">
      <header class={open ? "open" : ""}>
        <button type="button" class="skip" onClick={() => main.current?.focus()}>
          {t("Skip to content")}
        </button>
        <div class="row spread">
          <a class="brand" href={link("/")}>
            <Brand />
          </a>
          <button type="button" class="small toggle" aria-expanded={open} onClick={() => setOpen(!open)}>
            {t("Menu")}
          </button>
        </div>
        <Menu routes={routes} path={path} />
      </header>
      <div>
        <AccountBar />
        <main ref={main} tabIndex={-1}>
          <Banner path={path} />
          {route ? (
            <route.view key={path} id={path.slice(route.path.length)} />
          ) : (
            <Page title={t("Page not found")}>
              <Empty>{t("This page does not exist, or your role cannot open it.")}</Empty>
            </Page>
          )}
        </main>
      </div>
    </div>
  );
}
