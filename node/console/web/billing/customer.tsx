// What an operator needs to know about a customer beyond money: its people, online payments and storage.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { type Query, useQuery } from "../api/query";
import { bytes } from "../format";
import { link } from "../location";
import { isOperator } from "../session";
import { History, usePayments } from "../storefront/payments";
import { type Text, t } from "../text";
import { Card, Facts } from "../ui/layout";
import { Loaded } from "../ui/states";
import { outOf } from "./account";
import { PagedTable, REPORT_MS } from "./parts";

export type Contact = Schemas["TenantContact"];

/** In the order in which an operator would write to them. */
const ROLES: Record<string, Text> = {
  contact: "Contact address",
  admin: "Administrator",
  member: "Member",
  invited: "Invited",
  removed: "Removed",
};

/** Loads the contacts of one tenant or of all, the most important first. Only an operator sees any. */
export function useContacts(tenant?: string): Query<Contact[]> {
  const load = async (): Promise<Contact[]> => {
    if (!isOperator()) return [];
    const { contacts } = await body(api.GET("/v1/contacts", { params: { query: { tenant } } }));
    const rank = ({ role }: Contact): number => Object.keys(ROLES).indexOf(role);
    return contacts.sort((one, other) => rank(one) - rank(other));
  };
  return useQuery(["contacts", tenant], load, { everyMs: REPORT_MS });
}

function Person({ email, user }: Contact): JSX.Element {
  return (
    <>
      {email ? <a href={`mailto:${encodeURIComponent(email).replace("%40", "@")}`}>{email}</a> : user}
      {email && user !== email && <div class="muted">{user}</div>}
    </>
  );
}

export function People({ tenant }: { tenant: string }): JSX.Element {
  const manage = (
    <a class="button small" href={link("/members", { tenant })}>
      {t("Members")}
    </a>
  );
  return (
    <Card title={t("Contacts and members")} actions={manage}>
      <Loaded query={useContacts(tenant)}>
        {(contacts) => (
          <PagedTable
            label={t("Contacts and members")}
            rows={contacts}
            rowKey={({ user }) => user ?? ""}
            limit={5}
            empty={t("This tenant has no members and no contact address.")}
            columns={[
              { title: t("Contact"), name: true, cell: (contact) => <Person {...contact} /> },
              { title: t("Role"), cell: ({ role }) => t(ROLES[role] ?? "Member") },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

export function Storage({ tenant }: { tenant: string }): JSX.Element {
  const load = (): Promise<Schemas["StorageView"]> => body(api.GET("/v1/storage", { params: { query: { tenant } } }));
  return (
    <Card title={t("Storage")}>
      <Loaded query={useQuery(tenant, load, { everyMs: REPORT_MS })}>
        {({ used_bytes, quota_bytes, ...parts }) => (
          <Facts
            list
            items={[
              [t("Total"), outOf(bytes(used_bytes), quota_bytes == null ? undefined : bytes(quota_bytes))],
              [t("Workspaces and volumes"), bytes(parts.volume_bytes ?? 0)],
              [t("Checkpoints and outputs"), bytes(parts.checkpoint_bytes + parts.output_bytes)],
              [t("Uploads"), bytes(parts.upload_bytes)],
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

export function OnlinePayments({ tenant }: { tenant: string }): JSX.Element {
  return (
    <Card title={t("Online payments")}>
      <Loaded query={usePayments(tenant)}>{({ payments }) => <History payments={payments} tenant={tenant} />}</Loaded>
    </Card>
  );
}
