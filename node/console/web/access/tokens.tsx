// Access and join tokens. A tenant sees only those that it created.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { Choice, chosenTenant, TenantChoice } from "../billing/inputs";
import { time } from "../format";
import { parameter } from "../location";
import { isOperator, session } from "../session";
import { t, word } from "../text";
import { DialogButton } from "../ui/form";
import { Badge, Page } from "../ui/layout";
import { Loaded } from "../ui/states";
import { Pager, Table, usePaging } from "../ui/table";
import { CliLogin } from "./cli-login";
import { CreateToken } from "./create-token";
import { InstallCard } from "./install";

type Token = Schemas["TokenView"];

const STATES = ["valid", "expired", "revoked", "used"] as const;
/** No event announces that a token has expired. */
const EXPIRY_MS = 60_000;

function Revoke({ token, done }: { token: Token; done: () => void }): JSX.Element {
  const submit = async (): Promise<undefined> => {
    await api.DELETE("/v1/tokens/{token}", { params: { path: { token: token.id } } });
    done();
  };
  return (
    <DialogButton label={t("Revoke")} title={token.note || token.id} look="small danger" submit={submit}>
      <p>{t("{token} stops working at once. This cannot be undone.", { token: token.note || token.id })}</p>
      {token.role === "tenant" && !token.person && !token.parent && (
        <p>{t("The tokens that it created are revoked too.")}</p>
      )}
      {token.id === session.value?.token && (
        <p class="banner">{t("You are signed in with this token, and will be signed out.")}</p>
      )}
    </DialogButton>
  );
}

function Name({ token: { id, note } }: { token: Token }): JSX.Element {
  return (
    <>
      {note} {id === session.value?.token && <Badge tone="busy">{t("this session")}</Badge>}
      <div>
        <code class={note ? "whole muted" : "whole"}>{id}</code>
      </div>
    </>
  );
}

export function Tokens(): JSX.Element {
  const wanted = parameter("state") || "valid";
  const state = STATES.filter((state) => wanted === "all" || state === wanted);
  const filters = { state, tenant: isOperator() ? chosenTenant() : undefined };
  const paging = usePaging(filters);
  const query = { ...filters, limit: paging.limit, cursor: paging.cursor };
  const tokens = useQuery(query, () => body(api.GET("/v1/tokens", { params: { query } })), {
    on: ({ type }) => type.includes("token-"),
    everyMs: EXPIRY_MS,
  });
  const states = STATES.filter((state) => state !== "used" || isOperator()).map((state): [string, string] => [
    state,
    word(state),
  ]);
  return (
    <Page
      title={t("Tokens")}
      subtitle={t(
        isOperator()
          ? "Credentials of people, programs and joining nodes."
          : "The tokens that you created for the CLI and your programs.",
      )}
      actions={!session.value?.parent && <CreateToken done={tokens.reload} />}
    >
      <InstallCard />
      <CliLogin />
      <div class="filters">
        <Choice label={t("Status")} name="state" options={[...states, ["all", t("All")]]} />
        {isOperator() && <TenantChoice />}
      </div>
      <Loaded query={tokens}>
        {(page) => (
          <>
            <Table
              label={t("Tokens")}
              rows={page.tokens}
              rowKey={(token) => token.id}
              empty={t("No tokens to show.")}
              columns={[
                { title: t("Token"), cell: (token) => <Name token={token} /> },
                {
                  title: t("Role"),
                  cell: ({ kind, role }) => (kind === "join" ? t("joins a {role}", { role: word(role) }) : word(role)),
                },
                (isOperator() || page.tokens.some((token) => token.project)) && {
                  title: t("Scope"),
                  minor: true,
                  cell: ({ tenant, project }) => [tenant, project].filter(Boolean).join(" / ") || t("Whole cluster"),
                },
                page.tokens.some((token) => token.person ?? token.parent) && {
                  title: t("Created by"),
                  minor: true,
                  cell: ({ person, parent }) =>
                    person ??
                    (parent === session.value?.token
                      ? t("this session")
                      : page.tokens.find(({ id }) => id === parent)?.note || parent),
                },
                { title: t("Created"), minor: true, cell: (token) => time(token.created_ms) },
                {
                  title: t("Expires"),
                  minor: true,
                  cell: (token) => (token.expires_ms ? time(token.expires_ms) : t("Never")),
                },
                wanted !== "valid" && {
                  title: t("Status"),
                  cell: ({ state }) => <Badge tone={state === "valid" ? "good" : "plain"}>{state}</Badge>,
                },
                {
                  title: t("Actions"),
                  numeric: true,
                  cell: (token) => token.state === "valid" && <Revoke token={token} done={tokens.reload} />,
                },
              ]}
            />
            <Pager paging={paging} shown={page.tokens.length} page={page} />
          </>
        )}
      </Loaded>
    </Page>
  );
}
