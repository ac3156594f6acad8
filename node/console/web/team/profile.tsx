// A person's language, and the tenants that they belong to or are invited to.
import type { JSX } from "preact";
import { useEffect } from "preact/hooks";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { language, languageCode } from "../preferences";
import { session } from "../session";
import { signInLink } from "../storefront/public";
import { t, word } from "../text";
import { DialogButton } from "../ui/form";
import { Badge } from "../ui/layout";

type Profile = Schemas["Profile"];

const INVITATIONS_MS = 60_000;

export function roleName(role: string): string {
  return role === "tenant" || role === "admin" ? t("administrator") : word(role);
}

/** A language chosen in this browser is saved for email. A browser without a choice takes the saved one. */
export function useProfile(): Profile | undefined {
  const load = async (): Promise<Profile | undefined> =>
    session.value?.person ? body(api.GET("/v1/profile")) : undefined;
  const { data } = useQuery(null, load, { everyMs: INVITATIONS_MS });
  const [hasAddress, shown] = [Boolean(data?.email), languageCode()];
  useEffect(() => {
    const reconcile = async (): Promise<void> => {
      const saved = (await body(api.GET("/v1/profile"))).language;
      if (saved === languageCode()) return;
      if (localStorage.getItem("lang")) await api.PUT("/v1/profile", { body: { language: shown } });
      else language.value = saved === "zh" ? "zh-CN" : "en";
    };
    // The next visit tries again.
    if (hasAddress) reconcile().catch(() => {});
  }, [hasAddress, shown]);
  return data;
}

export function SwitchTenant({ tenants }: Pick<Profile, "tenants">): JSX.Element | null {
  const current = session.value?.tenant;
  if (tenants.every(({ tenant }) => tenant === current)) return null;
  const count = tenants.filter(({ status }) => status === "invited").length;
  const label = count ? t("Invitations ({count})", { count }) : t("Switch tenant");
  return (
    <DialogButton label={label} title={t("Your tenants")} look="small">
      {count > 0 && (
        <p class="muted">{t("A tenant’s administrators can access everything that you run or store in it.")}</p>
      )}
      {tenants.map(({ tenant, role, status }) => (
        <div key={tenant} class="row spread item">
          <span>
            <strong>{tenant}</strong> <span class="muted">{roleName(role)}</span>
          </span>
          {tenant === current ? (
            <Badge tone="good">current</Badge>
          ) : (
            <a class="button small" href={signInLink({ tenant })}>
              {t(status === "invited" ? "Accept invitation" : "Switch")}
            </a>
          )}
        </div>
      ))}
    </DialogButton>
  );
}
