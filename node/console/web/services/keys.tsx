// A service's API keys.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { reloadAll } from "../api/live";
import type { Values } from "../billing/inputs";
import { number, time } from "../format";
import { mayManage, mayRent } from "../session";
import { t } from "../text";
import { DialogButton, Field } from "../ui/form";
import { Card, Copyable } from "../ui/layout";
import { Table } from "../ui/table";
import { type Props, paramsOf } from "./actions";

type Key = Schemas["KeyView"];

function nameOf({ note, created_ms }: Key): string {
  return note || t("Key created {time}", { time: time(created_ms) });
}

function Create({ service }: Props): JSX.Element {
  const submit = async (value: Values): Promise<JSX.Element> => {
    const request = { params: paramsOf(service), body: { note: value("note").trim() } };
    const { key } = await body(api.POST("/v1/services/{service}/keys", request));
    reloadAll();
    return (
      <>
        <p class="banner" role="status">
          {t("Copy the key now. It is not shown again.")}
        </p>
        <Copyable text={key} />
      </>
    );
  };
  return (
    <DialogButton label={t("Create key")} title={service.name} look="small" submit={submit}>
      <Field label={t("Purpose")}>
        <input name="note" autocomplete="off" />
      </Field>
    </DialogButton>
  );
}

function Revoke({ service, of }: Props & { of: Key }): JSX.Element {
  const submit = async (): Promise<undefined> => {
    const { path, query } = paramsOf(service);
    await api.DELETE("/v1/services/{service}/keys/{token}", { params: { path: { ...path, token: of.id }, query } });
    reloadAll();
  };
  return (
    <DialogButton label={t("Revoke")} title={nameOf(of)} look="small danger" submit={submit}>
      <p>{t("Requests with this key will be rejected.")}</p>
    </DialogButton>
  );
}

export function Keys({ service }: Props): JSX.Element {
  const revoke = (key: Key): JSX.Element | false =>
    (mayManage(key.owner) || mayManage(service.owner)) && <Revoke service={service} of={key} />;
  return (
    <Card title={t("API keys")} actions={mayRent() && <Create service={service} />}>
      <Table
        label={t("API keys")}
        rows={service.keys}
        rowKey={({ id }) => id}
        empty={t("None yet.")}
        columns={[
          { title: t("Purpose"), cell: nameOf, name: true },
          service.keys.some(({ owner }) => owner) && { title: t("Owner"), cell: ({ owner }) => owner, minor: true },
          { title: t("Requests"), cell: (key) => number(key.usage.requests), numeric: true },
          { title: t("Input"), cell: (key) => number(key.usage.input_tokens), numeric: true, minor: true },
          { title: t("Output"), cell: (key) => number(key.usage.output_tokens), numeric: true, minor: true },
          mayRent() && { title: t("Actions"), cell: revoke, numeric: true },
        ]}
      />
    </Card>
  );
}
