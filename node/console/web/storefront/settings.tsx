// The operator's settings for the public page, sign-up and email.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { api, body, type Schemas } from "../api/client";
import { reloadAll } from "../api/live";
import { useQuery } from "../api/query";
import { Check, Edit, edited, type Values } from "../billing/inputs";
import { number } from "../format";
import { parseCount } from "../leases/parse";
import { type Text, t } from "../text";
import { DialogButton, Field } from "../ui/form";
import { Card, Facts, Page } from "../ui/layout";
import { Loaded } from "../ui/states";
import { Branding } from "./branding";
import { SignUps } from "./sign-ups";

type Settings = Schemas["Storefront"];
type Mode = Schemas["SignUpMode"];

const MODES: Record<Mode, Text> = { off: "Nobody", open: "Anyone", approval: "With approval" };
const [PER_HOUR_DEFAULT, PER_HOUR_MAX] = [20, 1_000_000];
const STUCK_MS = 5 * 60_000;

export function isStuck({ problem, oldest_ms }: Schemas["MailStatus"]): boolean {
  return Boolean(problem) || (oldest_ms != null && Date.now() - oldest_ms > STUCK_MS);
}

async function save(value: Values): Promise<undefined> {
  const text = (name: string): string | null => value(name).trim() || null;
  const perHour = edited(value, "sign_ups_per_hour") && text("sign_ups_per_hour");
  const form: Settings = {
    name: text("name") ?? "",
    url: text("url"),
    terms_url: text("terms_url"),
    support: text("support"),
    sign_up: value("sign_up") as Mode,
    domains: value("domains")
      .split(/[\s,;，；、]+/)
      .filter(Boolean),
    sign_ups_per_hour: perHour ? parseCount(perHour, PER_HOUR_MAX) : null,
    public_prices: Boolean(value("public_prices")),
    invitations: Boolean(value("invitations")),
    email: Boolean(value("email")),
  };
  const changes = Object.fromEntries(Object.entries(form).filter(([name]) => edited(value, name)));
  await api.PUT("/v1/storefront", { body: { ...(await body(api.GET("/v1/storefront"))), ...changes } });
  reloadAll();
}

function Inputs(given: Settings): JSX.Element {
  const [[settings], [mode, setMode]] = [useState(given), useState<string>(given.sign_up ?? "off")];
  return (
    <>
      <Edit name="name" label={t("Business name")} initial={settings.name ?? ""} />
      <Edit
        name="url"
        label={t("Public URL")}
        hint={t("Emails and payment pages link to this https:// address.")}
        initial={settings.url ?? ""}
      />
      <Edit name="terms_url" label={t("URL of the terms")} initial={settings.terms_url ?? ""} />
      <Edit name="support" label={t("Support email")} initial={settings.support ?? ""} />
      <div class="launch-fields">
        <Field label={t("Who can sign up")}>
          <select name="sign_up" value={mode} onChange={(event) => setMode(event.currentTarget.value)}>
            {Object.entries(MODES).map(([mode, text]) => (
              <option key={mode} value={mode}>
                {t(text)}
              </option>
            ))}
          </select>
          <input type="hidden" name="sign_up.was" value={settings.sign_up} />
        </Field>
        <Edit
          name="sign_ups_per_hour"
          label={t("Sign-ups per hour")}
          initial={`${settings.sign_ups_per_hour ?? PER_HOUR_DEFAULT}`}
        />
      </div>
      <Edit
        name="domains"
        label={t("Allowed domains")}
        hint={t("Of email addresses, separated by commas. Empty allows all.")}
        initial={settings.domains?.join(", ") ?? ""}
      />
      <Check name="public_prices" label={t("Public prices")} initial={settings.public_prices} />
      <Check name="invitations" label={t("All tenants can invite")} initial={settings.invitations} />
      <Check name="email" label={t("Send email")} initial={settings.email} />
    </>
  );
}

export function Storefront(): JSX.Element {
  const query = useQuery(null, () => body(api.GET("/v1/storefront")));
  const mail = useQuery(null, () => body(api.GET("/v1/mail")), { everyMs: 10_000 }).data;
  const state = (isOn?: boolean): string => t(isOn ? "on" : "off");
  const edit = query.data && (
    <DialogButton label={t("Edit")} confirm={t("Save")} title={t("Storefront")} look="primary" submit={save}>
      <Inputs {...query.data} />
    </DialogButton>
  );
  return (
    <Page title={t("Storefront")} subtitle={t("What customers see and can do without your help.")} actions={edit}>
      {mail && isStuck(mail) && (
        <p class="banner">
          {t("Email is not being delivered.")} {mail.problem}
        </p>
      )}
      <Loaded query={query}>
        {(settings) => (
          <div class="columns level">
            <Card title={t("Public page")}>
              <Facts
                list
                items={[
                  [t("Business name"), settings.name || "–"],
                  [t("Public URL"), settings.url ?? "–"],
                  [t("URL of the terms"), settings.terms_url ?? "–"],
                  [t("Support email"), settings.support ?? "–"],
                  [t("Public prices"), state(settings.public_prices)],
                ]}
              />
            </Card>
            <Card title={t("Sign-up and email")}>
              <Facts
                list
                items={[
                  [t("Who can sign up"), t(MODES[settings.sign_up ?? "off"])],
                  [t("Allowed domains"), settings.domains?.join(", ") || t("All")],
                  [t("Sign-ups per hour"), number(settings.sign_ups_per_hour ?? PER_HOUR_DEFAULT)],
                  [t("All tenants can invite"), state(settings.invitations)],
                  [t("Send email"), state(settings.email)],
                  mail && mail.queued > 0 && [t("Queued emails"), number(mail.queued)],
                ]}
              />
            </Card>
          </div>
        )}
      </Loaded>
      <Branding />
      <SignUps />
    </Page>
  );
}
