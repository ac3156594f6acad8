// What a member owns, and its transfer to a colleague.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import type { Values } from "../billing/inputs";
import { PagedTable } from "../billing/parts";
import { number, size } from "../format";
import { t } from "../text";
import { DialogButton, Field } from "../ui/form";
import { Loaded } from "../ui/states";

interface Props {
  team: Schemas["MemberList"];
  user: string;
  done: () => void;
}

function load({ team: { tenant }, user }: Props): Promise<Schemas["MemberResources"]> {
  return body(api.GET("/v1/members/{user}/resources", { params: { path: { user }, query: { tenant } } }));
}

function List(props: Props): JSX.Element {
  const query = useQuery([props.team.tenant, props.user], () => load(props));
  return (
    <Loaded query={query}>
      {({ resources }) => (
        <PagedTable
          label={t("Resources")}
          rows={resources}
          rowKey={({ kind, name }) => `${kind}/${name}`}
          filters={props.user}
          limit={10}
          empty={t("They own nothing.")}
          columns={[
            { title: t("Kind"), cell: ({ kind }) => t(kind) },
            { title: t("Name"), cell: ({ name }) => name, name: true },
            { title: t("GPUs"), cell: ({ devices }) => number(devices), numeric: true },
            { title: t("Size"), cell: (one) => size(one.bytes), numeric: true },
          ]}
        />
      )}
    </Loaded>
  );
}

export function Holdings(props: Props): JSX.Element {
  const { team, user, done } = props;
  const colleagues = team.members.filter((one) => one.user !== user && one.status !== "removed");
  const transfer = async (value: Values): Promise<undefined> => {
    const params = { path: { user: value("to") }, query: { tenant: team.tenant } };
    // Read again, so that a retry continues where a failed transfer stopped.
    for (const { kind, name } of (await load(props)).resources) {
      if (kind !== "secret") await api.POST("/v1/members/{user}/resources", { params, body: { kind, name } });
    }
    done();
  };
  const submit = colleagues.length ? transfer : undefined;
  return (
    <DialogButton label={t("Resources")} confirm={t("Transfer all")} title={user} look="small" submit={submit}>
      <List {...props} />
      {submit && (
        <Field label={t("New owner")} hint={t("Secrets are not transferred.")}>
          <select name="to" required>
            <option value="" />
            {colleagues.map((one) => (
              <option key={one.user} value={one.user}>
                {one.user}
              </option>
            ))}
          </select>
        </Field>
      )}
    </DialogButton>
  );
}
