// A workspace's SSH command, and the tenant's public keys.
import { signal } from "@preact/signals";
import type { JSX } from "preact";
import { useEffect, useState } from "preact/hooks";
import { api, body, type Schemas } from "../api/client";
import { type Query, useAction, useQuery } from "../api/query";
import type { Values } from "../billing/inputs";
import { t } from "../text";
import { DialogButton, Field, PLAIN } from "../ui/form";
import { Badge, Card, Copyable } from "../ui/layout";
import { Loaded } from "../ui/states";
import { Table } from "../ui/table";
import { command, type View } from "./status";

const REFRESH_MS = 30_000;
const COPIED_MS = 3_000;

/** Counts this page's changes to keys, so that every view of them reloads. */
const changes = signal(0);

function useKeys(tenant: string): Query<Schemas["SshKeyList"]> {
  const load = (): Promise<Schemas["SshKeyList"]> => body(api.GET("/v1/ssh-keys", { params: { query: { tenant } } }));
  return useQuery([tenant, changes.value], load, { everyMs: REFRESH_MS, keep: true });
}

async function addKey(tenant: string, value: Values): Promise<undefined> {
  const public_key = value("key").trim();
  // A private key must not leave the browser, in whichever format.
  if (!/^(ssh|ecdsa|sk)-\S+\s+AAAA\S+[^\r\n]*$/.test(public_key) || public_key.includes("PRIVATE KEY"))
    throw new Error(t("Paste the one line of a .pub file, never a private key. Nothing was sent."));
  await api.POST("/v1/ssh-keys", { params: { query: { tenant } }, body: { public_key } });
  changes.value++;
}

function KeyField(): JSX.Element {
  return (
    <Field label={t("Public key")} hint={t("The contents of ~/.ssh/id_ed25519.pub. Run ssh-keygen if you have none.")}>
      <textarea name="key" rows={4} required placeholder="ssh-ed25519 AAAA…" {...PLAIN} />
    </Field>
  );
}

export function CopySsh({ workspace }: { workspace: View }): JSX.Element {
  const { tenant, ssh } = workspace;
  const [keys, action, [copied, setCopied]] = [useKeys(tenant), useAction(), useState(false)];
  const text = ssh ?? command(workspace, "ssh");
  const copy = (): Promise<void> => action.run(async () => navigator.clipboard.writeText(text)).then(setCopied);
  useEffect(() => {
    const timer = setTimeout(() => setCopied(false), COPIED_MS);
    return () => clearTimeout(timer);
  }, [copied]);
  const submit = async (value: Values): Promise<undefined> => {
    await addKey(tenant, value);
    await copy();
  };
  if (ssh && keys.data?.keys.every(({ active }) => !active))
    return (
      <DialogButton label={t("Copy SSH")} confirm={t("Add key and copy")} title={t("Add SSH key")} submit={submit}>
        <p>{t("Store your public key once, for every workspace of {tenant}.", { tenant })}</p>
        <KeyField />
        <p>{t("Or sign in to the CLI from the Tokens page. It needs no key:")}</p>
        <Copyable text={command(workspace, "ssh")} />
      </DialogButton>
    );
  // The browser has denied the clipboard.
  if (action.error) return <Copyable text={text} />;
  return (
    <button type="button" title={text} disabled={!keys.data && !keys.error} onClick={copy}>
      {t(copied ? "Copied" : "Copy SSH")}
    </button>
  );
}

export function SshCard({ workspace }: { workspace: View }): JSX.Element {
  const { tenant, ssh } = workspace;
  const [query, host] = [useKeys(tenant), useQuery(null, () => body(api.GET("/v1/ssh"))).data?.fingerprint];
  const remove = async (name: string): Promise<undefined> => {
    await api.DELETE("/v1/ssh-keys/{name}", { params: { path: { name }, query: { tenant } } });
    changes.value++;
  };
  const add = (
    <DialogButton
      label={t("Add SSH key")}
      title={t("Add SSH key")}
      look="small"
      submit={(value) => addKey(tenant, value)}
    >
      <KeyField />
    </DialogButton>
  );
  return (
    <Card title="SSH" actions={add}>
      <Copyable text={ssh ?? command(workspace, "ssh")} />
      {host && <p class="muted fingerprint">{t("Host key: {fingerprint}", { fingerprint: host })}</p>}
      <Loaded query={query}>
        {({ keys }) => (
          <Table
            label={t("SSH keys")}
            rows={keys}
            rowKey={({ name }) => name}
            empty={t("No SSH keys yet.")}
            columns={[
              {
                title: t("Public key"),
                cell: ({ name, comment, fingerprint, active }) => (
                  <div class="fingerprint">
                    {comment || name} {!active && <Badge tone="warn">inactive</Badge>}
                    <div class="muted">{fingerprint}</div>
                  </div>
                ),
              },
              {
                title: t("Actions"),
                numeric: true,
                cell: ({ name }) => (
                  <DialogButton label={t("Remove")} title={name} look="small danger" submit={() => remove(name)}>
                    <p>{t("This key loses access to every lease of {tenant}.", { tenant })}</p>
                  </DialogButton>
                ),
              },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}
