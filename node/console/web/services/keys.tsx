// A service's API keys.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { reloadAll } from "../api/live";
import type { Values } from "../billing/inputs";
import { number, time } from "../format";
import { parseCount, parseTokenCount, parseUnboundedDuration } from "../leases/parse";
import { mayManage, mayRent } from "../session";
import { type Text, t } from "../text";
import { DialogButton, Field, PLAIN } from "../ui/form";
import { Badge, Card, Copyable } from "../ui/layout";
import { Table } from "../ui/table";
import { type Props, paramsOf } from "./actions";

type Key = Schemas["KeyView"];

const RATE_MAX = 1_000_000_000;

function nameOf({ note, created_ms }: Key): string {
  return note || t("Key created {time}", { time: time(created_ms) });
}

function parseLifetime(text: string): number {
  const ms = parseUnboundedDuration(text);
  if (!ms) throw new Error(t("Use a duration above zero."));
  return ms;
}

function Limits({ limits, usage }: Pick<Key, "limits" | "usage">): JSX.Element {
  if (!limits) return <span class="muted">{t("No limit")}</span>;
  const { expires, requests_per_minute: rate, tokens_max: budget } = limits;
  const used = usage.input_tokens + usage.output_tokens;
  return (
    <>
      {expires != null && (
        <div>
          {t("Until {time}", { time: time(expires) })} {expires <= Date.now() && <Badge tone="bad">expired</Badge>}
        </div>
      )}
      {rate != null && <div>{t("{count} requests a minute", { count: number(rate) })}</div>}
      {budget != null && (
        <div>
          {t("{used} of {budget} tokens", { used: number(used), budget: number(budget) })}{" "}
          {used >= budget && <Badge tone="bad">{t("used up")}</Badge>}
        </div>
      )}
    </>
  );
}

function Create({ service }: Props): JSX.Element {
  const submit = async (value: Values): Promise<JSX.Element> => {
    const limit = (name: string, label: Text, parse: (text: string) => number): number | undefined => {
      try {
        return value(name).trim() ? parse(value(name)) : undefined;
      } catch (error) {
        throw new Error(t("{field}: {problem}", { field: t(label), problem: (error as Error).message }));
      }
    };
    const order = {
      note: value("note").trim(),
      life_ms: limit("life", "Lifetime", parseLifetime),
      requests_per_minute: limit("rate", "Requests per minute", (text) => parseCount(text, RATE_MAX)),
      tokens_max: limit("tokens", "Token budget", parseTokenCount),
    };
    const { key } = await body(api.POST("/v1/services/{service}/keys", { params: paramsOf(service), body: order }));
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
      <Field label={t("Lifetime")} hint={t("Such as 12h or 30d.")}>
        <input name="life" placeholder={t("No limit")} {...PLAIN} />
      </Field>
      <Field label={t("Requests per minute")}>
        <input name="rate" placeholder={t("No limit")} inputMode="numeric" {...PLAIN} />
      </Field>
      <Field label={t("Token budget")} hint={t("Input and output tokens in total, such as 5M.")}>
        <input name="tokens" placeholder={t("No limit")} {...PLAIN} />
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
  const hasLimits = service.keys.some(({ limits }) => limits);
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
          hasLimits && {
            title: t("Limits"),
            cell: ({ limits, usage }) => <Limits limits={limits} usage={usage} />,
          },
          { title: t("Requests"), cell: (key) => number(key.usage.requests), numeric: true, minor: hasLimits },
          { title: t("Input"), cell: (key) => number(key.usage.input_tokens), numeric: true, minor: true },
          { title: t("Output"), cell: (key) => number(key.usage.output_tokens), numeric: true, minor: true },
          mayRent() && { title: t("Actions"), cell: revoke, numeric: true },
        ]}
      />
    </Card>
  );
}
