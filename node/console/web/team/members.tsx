// A tenant's members, with what they use of their limits.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { outOf } from "../billing/account";
import { chosenTenant, TenantChoice } from "../billing/inputs";
import { PagedTable } from "../billing/parts";
import { money, number } from "../format";
import { seesAllTenants } from "../session";
import { t } from "../text";
import { Badge, Page } from "../ui/layout";
import { Loaded } from "../ui/states";
import { Invite, type Member, MemberActions } from "./member-actions";
import { roleName } from "./profile";

function List({ team, done }: { team: Schemas["MemberList"]; done: () => void }): JSX.Element {
  const spent = ({ spent_micros, budget_micros }: Member): string =>
    outOf(money(spent_micros, team.currency), budget_micros == null ? undefined : money(budget_micros, team.currency));
  const person = (member: Member): JSX.Element => (
    <div class="fingerprint">
      {member.user} {member.status === "invited" && <Badge tone="busy">{t("invited")}</Badge>}
      {member.status === "removed" && <Badge tone="plain">removed</Badge>}
      <div class="muted">{roleName(member.role)}</div>
      <div class="narrow muted">{spent(member)}</div>
    </div>
  );
  return (
    <PagedTable
      label={t("Members")}
      rows={team.members.toSorted(
        (one, other) => Number(one.status === "removed") - Number(other.status === "removed"),
      )}
      rowKey={({ user }) => user}
      filters={team.tenant}
      empty={t("No members yet.")}
      columns={[
        { title: t("Person"), cell: person },
        {
          title: t("GPUs"),
          cell: (one) => outOf(number(one.devices), one.devices_max?.toString()),
          numeric: true,
          minor: true,
        },
        { title: t("Spent this month"), cell: spent, numeric: true, minor: true },
        {
          title: t("Actions"),
          cell: (member) => <MemberActions team={team} done={done} member={member} />,
          numeric: true,
        },
      ]}
    />
  );
}

export function Members(): JSX.Element {
  const params = { query: { tenant: chosenTenant() ?? "default" } };
  const query = useQuery(params, () => body(api.GET("/v1/members", { params })), { everyMs: 10_000 });
  return (
    <Page
      title={t("Members")}
      subtitle={t("Members spend one balance. Each sees only their own resources, and what colleagues share.")}
      actions={query.data && <Invite team={query.data} done={query.reload} />}
    >
      {seesAllTenants() && (
        <div class="filters">
          <TenantChoice fallback="default" />
        </div>
      )}
      {query.data?.trusted && (
        <p class="callout warn">
          {t("This tenant’s workloads have no sandbox, so its members are not isolated from each other.")}
        </p>
      )}
      <Loaded query={query}>{(team) => <List team={team} done={query.reload} />}</Loaded>
    </Page>
  );
}
