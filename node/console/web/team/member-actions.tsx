// Inviting, changing and removing a tenant's members.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { CreatedToken } from "../access/create-token";
import { amountText, parseAmount } from "../amount";
import { api, body, type Schemas } from "../api/client";
import { Edit, edited, type Values } from "../billing/inputs";
import { GPUS_MAX } from "../leases/order";
import { parseCount } from "../leases/parse";
import { t } from "../text";
import { DialogButton, Field, PLAIN } from "../ui/form";
import { Copyable } from "../ui/layout";
import { Holdings } from "./holdings";

export type Member = Schemas["TenantMember"];

interface Props {
  team: Schemas["MemberList"];
  done: () => void;
}

async function save({ team: { tenant, currency }, done }: Props, user: string, value: Values): Promise<void> {
  const limit = (name: string, parse: (text: string) => number): number | null | undefined => {
    if (!edited(value, name)) return undefined;
    return value(name).trim() ? parse(value(name).trim()) : null;
  };
  const request = {
    role: edited(value, "role") ? (value("role") as Member["role"]) : undefined,
    devices_max: limit("gpus", (text) => (text === "0" ? 0 : parseCount(text, GPUS_MAX))),
    budget_micros: limit("budget", (text) => parseAmount(text, currency)),
  };
  await api.PUT("/v1/members/{user}", { params: { path: { user }, query: { tenant } }, body: request });
  done();
}

async function issueToken({ team: { tenant }, done }: Props, user: string): Promise<JSX.Element> {
  const created = await body(
    api.POST("/v1/members/{user}/tokens", { params: { path: { user }, query: { tenant } }, body: {} }),
  );
  done();
  return <CreatedToken created={created} />;
}

function Inputs({ team: { currency, sign_in_url }, member }: Pick<Props, "team"> & { member?: Member }): JSX.Element {
  const [initial] = useState<string>(member?.role ?? "member");
  const [role, setRole] = useState(initial);
  const hint = t(
    role === "admin"
      ? "Manages members and payments, and can access everything."
      : "Uses their own resources, and what colleagues share.",
  );
  return (
    <>
      {sign_in_url && !member?.mapped && (
        <Field label={t("Role")} hint={hint}>
          <select name="role" value={role} onChange={(event) => setRole(event.currentTarget.value)}>
            <option value="member">{t("member")}</option>
            <option value="admin">{t("administrator")}</option>
          </select>
          <input type="hidden" name="role.was" value={initial} />
        </Field>
      )}
      {member?.status === "active" && role !== initial && (
        <p class="banner">{t("A new role revokes their tokens, including those of their scripts.")}</p>
      )}
      <Edit
        name="gpus"
        label={t("GPU limit")}
        hint={t("Leave it empty for no limit.")}
        initial={`${member?.devices_max ?? ""}`}
      />
      <Edit
        name="budget"
        label={t("Monthly budget in {currency}", { currency })}
        hint={t("Optional, before tax. Their workloads stop when it runs out.")}
        initial={amountText(member?.budget_micros)}
      />
    </>
  );
}

export function Invite(props: Props): JSX.Element {
  const url = props.team.sign_in_url;
  const submit = async (value: Values): Promise<JSX.Element> => {
    const user = value("user").trim();
    await save(props, user, value);
    if (!url) return issueToken(props, user);
    return (
      <>
        <p role="status">{t("Send this link to {user}. They join by signing in.", { user })}</p>
        <Copyable text={url} />
      </>
    );
  };
  return (
    <DialogButton label={t("Invite")} title={t("Invite a member")} look="primary" submit={submit}>
      <Field label={t(url ? "Email address or sign-in name" : "Name")}>
        <input name="user" required pattern=".*[^\s.].*" {...PLAIN} />
      </Field>
      <Inputs team={props.team} />
    </DialogButton>
  );
}

export function MemberActions({ member, ...props }: Props & { member: Member }): JSX.Element {
  const [{ user }, { team, done }] = [member, props];
  const change = async (value: Values): Promise<undefined> => {
    await save(props, user, value);
  };
  const remove = async (): Promise<undefined> => {
    await api.DELETE("/v1/members/{user}", { params: { path: { user }, query: { tenant: team.tenant } } });
    done();
  };
  const holdings = <Holdings team={team} user={user} done={done} />;
  if (member.status === "removed") return <div class="row end">{holdings}</div>;
  return (
    <div class="row end">
      {holdings}
      {member.role === "member" && !team.sign_in_url && (
        <DialogButton label={t("Create token")} title={user} look="small" submit={() => issueToken(props, user)}>
          <p>{t("Whoever has the token acts as this member.")}</p>
        </DialogButton>
      )}
      <DialogButton label={t("Edit")} confirm={t("Save")} title={user} look="small" submit={change}>
        <Inputs team={team} member={member} />
      </DialogButton>
      <DialogButton label={t("Remove member")} title={user} look="small danger" submit={remove}>
        <p>{t("Their tokens and keys stop working at once. Their workloads keep running, and their files stay.")}</p>
      </DialogButton>
    </div>
  );
}
