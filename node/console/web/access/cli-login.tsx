// Shows the `holdfast login` command for the signed-in user.
import type { JSX } from "preact";
import { api, body } from "../api/client";
import { useQuery } from "../api/query";
import { shellWords } from "../leases/order";
import { seesAllTenants, session } from "../session";
import { t } from "../text";
import { Card, Copyable } from "../ui/layout";

export function CliLogin(): JSX.Element | null {
  const oidc = useQuery(null, () => body(api.GET("/v1/sign-in"))).data?.oidc;
  const { person, tenant } = session.value ?? {};
  if (!oidc || !person) return null;
  const words = ["holdfast", "login", oidc.invitation];
  // The invitation has the nodes' own addresses, which may be private. Plain HTTP is the proxy of `holdfast console`.
  if (location.protocol === "https:") words.push(`--address=${location.hostname}:${location.port || 443}`);
  if (tenant && !seesAllTenants()) words.push(`--tenant=${tenant}`);
  return (
    <Card title={t("Sign in to the CLI")}>
      <Copyable text={shellWords(words)} />
    </Card>
  );
}
