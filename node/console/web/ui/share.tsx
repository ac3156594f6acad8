// Shares a resource with its tenant's members, or makes it private again.
import type { JSX } from "preact";
import { api } from "../api/client";
import { reloadAll } from "../api/live";
import { mayManage } from "../session";
import { t } from "../text";
import { DialogButton } from "./form";
import { Badge } from "./layout";

interface Owned {
  owner?: string | null;
  shared?: boolean | null;
}

interface ShareProps extends Owned {
  kind: "lease" | "workspace" | "volume" | "image" | "service" | "secret";
  name: string;
  tenant: string;
  look?: string;
}

/** A button for the owner and administrators. Every query reloads after a change. */
export function Share({ kind, name, tenant, owner, shared, look }: ShareProps): JSX.Element | null {
  if (!mayManage(owner)) return null;
  const submit = async (): Promise<undefined> => {
    await api.PUT("/v1/shares", { params: { query: { tenant } }, body: { kind, name, shared: !shared } });
    reloadAll();
  };
  const runsCode = kind === "lease" || kind === "workspace" || kind === "service";
  return (
    <DialogButton label={t(shared ? "Make private" : "Share with team")} title={name} look={look} submit={submit}>
      <p>
        {shared
          ? t("Only its owner and administrators will have access.")
          : t("Every member of {tenant} will be able to use it.", { tenant })}
      </p>
      {!shared && runsCode && <p>{t("They can run commands in it, read its files and secrets, and stop it.")}</p>}
    </DialogButton>
  );
}

export function Owner({ owner, shared }: Owned): JSX.Element {
  return (
    <>
      {owner ?? t("Administrators")} {shared && <Badge tone="busy">{t("shared with team")}</Badge>}
    </>
  );
}
