// The bar above every page: who is signed in, the balance, and preferences.
import type { JSX } from "preact";
import { api } from "./api/client";
import { useAction } from "./api/query";
import { Balance } from "./billing/parts";
import { money } from "./format";
import { account, held } from "./home/funds";
import { language, theme } from "./preferences";
import { isAdmin, session } from "./session";
import { HelpLink } from "./storefront/brand";
import { roleName, SwitchTenant, useProfile } from "./team/profile";
import { t } from "./text";
import { Failure, TopUpLink } from "./ui/states";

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

export function AccountBar(): JSX.Element {
  const [identity, funds, profile, action] = [session.value, account.value, useProfile(), useAction()];
  const signOut = async (): Promise<void> => {
    await api.DELETE("/v1/session");
    location.replace("/");
  };
  const [name, ...rest] = [
    identity?.user || identity?.person || identity?.note,
    identity?.tenant,
    roleName(identity?.role ?? ""),
  ].filter(Boolean);
  return (
    <section class="account" aria-label={t("Your account")}>
      <p class="person">
        <strong title={name ?? ""}>{name}</strong>
        <span class="muted">{rest.join(" · ")}</span>
      </p>
      {funds && (
        <p class="funds">
          <strong>
            <Balance micros={funds.balance_micros} currency={funds.currency} />
          </strong>
          <span class="muted">{t("Balance")}</span>
        </p>
      )}
      {funds && held(funds) > 0 && (
        <p class="funds" title={t("The part of the balance that is held for commitments and running work.")}>
          <strong>{money(held(funds), funds.currency)}</strong>
          <span class="muted">{t("of it held")}</span>
        </p>
      )}
      <div class="row settings">
        {isAdmin() && <TopUpLink />}
        {profile && <SwitchTenant tenants={profile.tenants} />}
        <HelpLink />
        <Preferences />
        <button type="button" class="small" onClick={() => action.run(signOut)}>
          {t("Sign out")}
        </button>
      </div>
      {action.error && <Failure error={action.error} />}
    </section>
  );
}
