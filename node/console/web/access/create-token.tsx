// The dialog that creates an access token. It offers only what the session may create.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { api, body, type Schemas } from "../api/client";
import { chosenTenant, useTenantNames, type Values } from "../billing/inputs";
import { number, time } from "../format";
import { isMember, isOperator, session } from "../session";
import { type Text, t, word } from "../text";
import { DialogButton, Field } from "../ui/form";
import { Copyable } from "../ui/layout";
import { InstallDetails } from "./install";

type Role = Schemas["Role"];

const DAY_MS = 86_400_000;
const PERSONAL_DAYS_MAX = 90;
/** Keeps the longest lifetime within its limit although clocks differ. */
const SKEW_MS = 60_000;

const ROLES: Record<Role, Text> = {
  tenant: "Rents GPUs and reads the tenant’s data.",
  member: "Uses their own resources, and what colleagues share.",
  "read-only": "Reads data and events, and changes nothing.",
  subscriber: "Receives events, and manages subscriptions and webhooks.",
  operator: "May do everything in the cluster.",
  metrics: "Reads /metrics only.",
};

/** A person's token lasts at most 90 days, and any other token of a tenant no longer than its creator. */
function maxLifetimeMs(): number {
  const { person, expires_ms } = session.value ?? {};
  if (isOperator()) return Infinity;
  return (person ? PERSONAL_DAYS_MAX * DAY_MS : (expires_ms ?? Infinity) - Date.now()) - SKEW_MS;
}

function Lifetime(): JSX.Element {
  const longest = maxLifetimeMs();
  const days = [1, 7, 30, PERSONAL_DAYS_MAX].filter((days) => days * DAY_MS <= longest + SKEW_MS);
  return (
    <Field label={t("Lifetime")}>
      <select name="days">
        {days.map((days) => (
          <option key={days} value={days} selected={days === 30}>
            {number(days, { style: "unit", unit: "day", unitDisplay: "long" })}
          </option>
        ))}
        {(isOperator() || !session.value?.person) && (
          <option value="Infinity">
            {t(longest === Infinity ? "Until it is revoked" : "As long as my own token")}
          </option>
        )}
      </select>
    </Field>
  );
}

function TenantInput({ role }: { role: Role }): JSX.Element {
  const [tenant, setTenant] = useState(chosenTenant() ?? "");
  return (
    <Field label={t("Tenant")}>
      <select
        name="tenant"
        required={role === "tenant"}
        value={tenant}
        onChange={(event) => setTenant(event.currentTarget.value)}
      >
        <option value="">{t(role === "tenant" ? "Choose a tenant" : "All tenants")}</option>
        {useTenantNames().map((name) => (
          <option key={name} value={name}>
            {name}
          </option>
        ))}
      </select>
    </Field>
  );
}

function Inputs(): JSX.Element {
  const [role, setRole] = useState<Role>(isMember() ? "member" : "tenant");
  const isGlobal = (role: string): boolean => role === "operator" || role === "metrics";
  return (
    <>
      <Field label={t("Purpose")}>
        <input name="note" autocomplete="off" />
      </Field>
      <Field label={t("Role")} hint={t(ROLES[role])}>
        <select name="role" value={role} onChange={(event) => setRole(event.currentTarget.value as Role)}>
          {Object.keys(ROLES)
            .filter((role) => (role === "member") === isMember())
            .filter((role) => isOperator() || !isGlobal(role))
            .map((role) => (
              <option key={role} value={role}>
                {word(role)}
              </option>
            ))}
        </select>
      </Field>
      {isOperator() && !isGlobal(role) && <TenantInput role={role} />}
      {role === "tenant" && (isOperator() || !session.value?.project) && (
        <Field label={t("Project")} hint={t("Optional. Its leases count towards this project.")}>
          <input name="project" autocomplete="off" />
        </Field>
      )}
      <Lifetime />
    </>
  );
}

export function CreatedToken({
  created: { token, invitation, expires_ms },
}: {
  created: Schemas["TokenMade"];
}): JSX.Element {
  return (
    <>
      <p class="banner" role="status">
        {t("Copy the token now. It is not shown again.")}
      </p>
      <section aria-label={t("Your new token")}>
        <Copyable text={token} />
      </section>
      {invitation && (
        <section class="stack" aria-label={t("Invitation")}>
          <p>{t("To use the CLI, run holdfast login and paste this invitation. It contains the token.")}</p>
          <Copyable text={invitation} />
          <InstallDetails />
        </section>
      )}
      {expires_ms && <p class="muted">{t("It expires on {time}.", { time: time(expires_ms) })}</p>}
    </>
  );
}

export function CreateToken({ done }: { done: () => void }): JSX.Element {
  const submit = async (value: Values): Promise<JSX.Element> => {
    const own = isOperator() ? undefined : session.value;
    const lifetimeMs = Math.min(Number(value("days")) * DAY_MS, Math.max(1, maxLifetimeMs()));
    const request = {
      kind: "access",
      role: value("role") as Role,
      tenant: own?.tenant ?? (value("tenant") || undefined),
      project: own?.project ?? (value("project").trim() || undefined),
      note: value("note").trim(),
      life_ms: lifetimeMs === Infinity ? undefined : lifetimeMs,
    } as const;
    const created = await body(api.POST("/v1/tokens", { body: request }));
    done();
    return <CreatedToken created={created} />;
  };
  return (
    <DialogButton label={t("Create token")} title={t("New token")} look="primary" submit={submit}>
      <Inputs />
    </DialogButton>
  );
}
