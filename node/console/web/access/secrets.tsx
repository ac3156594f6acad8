// A tenant's secrets. Their values can be set but never read.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { chosenTenant, TenantChoice, type Values } from "../billing/inputs";
import { PagedTable } from "../billing/parts";
import { isAdmin, isMember, mayManage, seesAllTenants } from "../session";
import { t } from "../text";
import { DialogButton, Field } from "../ui/form";
import { Page } from "../ui/layout";
import { Owner, Share } from "../ui/share";
import { Loaded } from "../ui/states";

const VALUE_BYTES_MAX = 32 * 1024;
/** Secrets have no event type of their own. */
const RELOAD_MS = 10_000;

interface Props {
  tenant: string;
  /** The member whose secret it is; absent for the tenant's. */
  user?: string;
  done: () => void;
}

type Secret = Pick<Props, "user"> & { name: string; owner?: string | null; shared?: boolean };

/** `owned` lacks the tenant's secrets that have no owner and are not shared. */
function rowsOf({ secrets, owned = [] }: Schemas["SecretList"]): Secret[] {
  const unowned = isAdmin()
    ? secrets.filter((name) => !owned.some((one) => one.name === name && (one.shared || !one.personal)))
    : [];
  const others = owned.map((one) => ({ ...one, user: (one.personal && one.owner) || undefined }));
  return [...unowned.map((name) => ({ name })), ...others].sort((one, other) => one.name.localeCompare(other.name));
}

function NameInput({ existingNames }: { existingNames: string[] }): JSX.Element {
  const [name, setName] = useState("");
  return (
    <>
      <Field label={t("Name")} hint={t("The environment variable, such as HF_TOKEN.")}>
        <input
          name="name"
          required
          autocomplete="off"
          spellcheck={false}
          onInput={(event) => setName(event.currentTarget.value.trim())}
        />
      </Field>
      {existingNames.includes(name) && (
        <p class="banner" role="status">
          {t("{name} exists. Its value will be replaced.", { name })}
        </p>
      )}
    </>
  );
}

/** With `name`, it replaces that secret. */
function SetSecret({
  tenant,
  user,
  done,
  name: given,
  existingNames = [],
}: Props & { name?: string; existingNames?: string[] }): JSX.Element {
  const submit = async (values: Values): Promise<undefined> => {
    const [name, value] = [given ?? values("name").trim(), values("value")];
    if (!/^[A-Za-z_]\w{0,127}$/.test(name))
      throw new Error(t("A name has up to 128 letters, digits and underscores, and does not start with a digit."));
    if (new Blob([value]).size > VALUE_BYTES_MAX) throw new Error(t("A value is at most 32 KiB."));
    await api.PUT("/v1/secrets/{name}", { params: { path: { name }, query: { tenant, user } }, body: { value } });
    done();
  };
  return (
    <DialogButton
      label={t(given ? "Replace" : "Set secret")}
      title={given ?? t("Secret of {tenant}", { tenant })}
      look={given ? "small" : "primary"}
      submit={submit}
    >
      {!given && <NameInput existingNames={existingNames} />}
      <Field label={t("Value")} hint={t("Stored exactly as entered, with spaces and line breaks.")}>
        <textarea
          name="value"
          class="secret-value"
          rows={5}
          required
          autocomplete="off"
          autocapitalize="off"
          spellcheck={false}
        />
      </Field>
    </DialogButton>
  );
}

function RemoveSecret({ tenant, user, done, name }: Props & { name: string }): JSX.Element {
  const submit = async (): Promise<undefined> => {
    await api.DELETE("/v1/secrets/{name}", { params: { path: { name }, query: { tenant, user } } });
    done();
  };
  return (
    <DialogButton label={t("Remove")} title={name} look="small danger" submit={submit}>
      <p>{t("Workloads that start from now on cannot use this secret. Its value cannot be recovered.")}</p>
    </DialogButton>
  );
}

export function Secrets(): JSX.Element {
  const tenant = chosenTenant() ?? "default";
  const query = useQuery(tenant, () => body(api.GET("/v1/secrets", { params: { query: { tenant } } })), {
    everyMs: RELOAD_MS,
  });
  const props = { tenant, done: query.reload };
  const rows = query.data ? rowsOf(query.data) : [];
  const own = rows.filter(({ user }) => (isMember() ? mayManage(user) : !user));
  return (
    <Page
      title={t("Secrets")}
      subtitle={t("A workload gets a secret as an environment variable with --secret NAME. Values are never shown.")}
      actions={<SetSecret {...props} existingNames={own.map(({ name }) => name)} />}
    >
      {seesAllTenants() && (
        <div class="filters">
          <TenantChoice fallback="default" />
        </div>
      )}
      <Loaded query={query}>
        {() => (
          <PagedTable
            label={t("Secrets")}
            rows={rows}
            rowKey={({ name, user }) => `${name}/${user}`}
            filters={tenant}
            empty={t("No secrets yet.")}
            columns={[
              {
                title: t("Name"),
                name: true,
                cell: (secret) => (
                  <>
                    <code>{secret.name}</code>
                    <div class="narrow muted">
                      <Owner {...secret} />
                    </div>
                  </>
                ),
              },
              { title: t("Owner"), cell: (secret) => <Owner {...secret} />, minor: true },
              {
                title: t("Actions"),
                numeric: true,
                cell: ({ name, user, owner, shared }) =>
                  mayManage(user) && (
                    <div class="row end">
                      <Share
                        kind="secret"
                        name={user && isAdmin() ? `${name}/${user}` : name}
                        tenant={tenant}
                        owner={owner}
                        shared={shared}
                        look="small"
                      />
                      <SetSecret {...props} name={name} user={user} />
                      <RemoveSecret {...props} name={name} user={user} />
                    </div>
                  ),
              },
            ]}
          />
        )}
      </Loaded>
    </Page>
  );
}
