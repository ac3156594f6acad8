// The frame around every page: menu, account, and banners about the connection.
import type { JSX } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import { api, noQuorum } from "./api/client";
import { offline } from "./api/live";
import { useAction } from "./api/query";
import { address, link } from "./location";
import { ROUTES, type Route } from "./pages";
import { language, theme } from "./preferences";
import { seesAll, session } from "./session";
import { t, word } from "./text";
import { Page } from "./ui/layout";
import { Empty, Failure } from "./ui/states";

export function Preferences(): JSX.Element {
  const [english, light] = [language.value === "en", theme.value === "light"];
  const switchLanguage = (): void => {
    language.value = english ? "zh-CN" : "en";
  };
  const switchTheme = (): void => {
    theme.value = light ? "dark" : "light";
  };
  return (
    <div class="row">
      <button type="button" class="small" lang={english ? "zh-CN" : "en"} onClick={switchLanguage}>
        {english ? "简体中文" : "English"}
      </button>
      <button type="button" class="small" onClick={switchTheme}>
        {t(light ? "Dark theme" : "Light theme")}
      </button>
    </div>
  );
}

function Menu({ routes, path }: { routes: Route[]; path: string }): JSX.Element {
  const groups = [...new Set(routes.flatMap((route) => (route.menu ? [route.menu[0]] : [])))];
  const isCurrent = (route: Route): boolean =>
    path === route.path || (route.path !== "/gpus" && path.startsWith(`${route.path}/`));
  return (
    <nav aria-label={t("Main navigation")}>
      {groups.map((group) => (
        <div key={group}>
          <p class="group">{t(group)}</p>
          {routes.map(
            (route) =>
              route.menu?.[0] === group && (
                <a key={route.path} href={link(route.path)} aria-current={isCurrent(route) ? "page" : undefined}>
                  {t(route.menu[1])}
                </a>
              ),
          )}
        </div>
      ))}
    </nav>
  );
}

function Account(): JSX.Element {
  const [who, action] = [session.value, useAction()];
  const signOut = async (): Promise<void> => {
    await api.DELETE("/v1/session");
    location.replace("/");
  };
  return (
    <div class="account">
      <p>
        <strong>{who?.person ?? who?.token}</strong>
        <span class="muted">{[word(who?.role ?? ""), who?.tenant].filter(Boolean).join(" · ")}</span>
      </p>
      {action.error && <Failure error={action.error} />}
      <Preferences />
      <button type="button" class="small" onClick={() => action.run(signOut)}>
        {t("Sign out")}
      </button>
    </div>
  );
}

function Banner(): JSX.Element {
  const stale = t(
    "The cluster has no quorum. You see this node’s last state, and changes will fail until a majority of voters is back.",
  );
  const text = offline.value ? t("Cannot reach the cluster. Reconnecting…") : noQuorum.value && stale;
  return <div role="status">{text && <p class="banner">{text}</p>}</div>;
}

export function Shell(): JSX.Element {
  const given = address.value.pathname;
  const path = given === "/" ? (seesAll() ? "/fleet" : "/leases") : given;
  const routes = ROUTES.filter((route) => route.allowed?.() ?? true);
  const route = routes.find((route) => (route.path.endsWith("/") ? path.startsWith(route.path) : path === route.path));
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
            Holdfast
          </a>
          <button type="button" class="small toggle" aria-expanded={open} onClick={() => setOpen(!open)}>
            {t("Menu")}
          </button>
        </div>
        <Menu routes={routes} path={path} />
        <Account />
      </header>
      <main ref={main} tabIndex={-1}>
        <Banner />
        {route ? (
          <route.view key={path} id={path.slice(route.path.length)} />
        ) : (
          <Page title={t("Page not found")}>
            <Empty>{t("This page does not exist, or your role cannot open it.")}</Empty>
          </Page>
        )}
      </main>
    </div>
  );
}
