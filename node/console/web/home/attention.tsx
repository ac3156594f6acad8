// What an operator has to act on.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { type Query, useQuery } from "../api/query";
import { number } from "../format";
import { link } from "../location";
import { isCordoned, isDown, useNodes } from "../operator/inventory";
import { Warnings } from "../operator/parts";
import { isOperator } from "../session";
import { isStuck } from "../storefront/settings";
import { type Text, t } from "../text";
import { Card, type Tone } from "../ui/layout";
import { Empty, Failure, Loading } from "../ui/states";

export const SLOW_POLL = { everyMs: 15_000 };

/** Payment card networks usually accept a dispute for this long. */
const DISPUTE_MS = 120 * 86_400_000;

type Item = [text: Text, count: number | undefined, tone: Tone, path: string];

async function storefrontItems(): Promise<Item[]> {
  if (!isOperator()) return [];
  const [{ sign_ups }, { payments, uncredited }, mail] = await Promise.all([
    body(api.GET("/v1/sign-ups")),
    body(api.GET("/v1/payments")),
    body(api.GET("/v1/mail")),
  ]);
  const disputed = payments.filter(
    ({ disputed_micros, at_ms }) => disputed_micros && (at_ms ?? 0) > Date.now() - DISPUTE_MS,
  );
  return [
    ["Payments received but not credited", uncredited.length, "bad", "/payments"],
    ["Disputed payments from the last 120 days", disputed.length, "warn", "/payments"],
    ["Emails that cannot be delivered", isStuck(mail) ? mail.queued : 0, "bad", "/storefront"],
    [
      "Sign-ups waiting for approval",
      sign_ups.filter(({ status }) => status === "pending").length,
      "warn",
      "/storefront",
    ],
  ];
}

export function Attention(props: {
  gpus: Query<Schemas["GpuView"][]>;
  invoices: Query<Schemas["InvoiceTotals"][]>;
}): JSX.Element {
  const { gpus, invoices } = props;
  const [nodes, storefront] = [useNodes(), useQuery(null, storefrontItems, SLOW_POLL)];
  const cluster = useQuery(null, () => body(api.GET("/v1/cluster")), SLOW_POLL);
  const all: Item[] = [
    ["Nodes that are down", nodes.data?.filter(isDown).length, "bad", "/fleet"],
    ["GPUs that are not healthy", gpus.data?.filter(({ grade }) => grade !== "healthy").length, "bad", "/health"],
    ...(storefront.data ?? []),
    ["Overdue invoices", invoices.data?.filter(({ is_overdue }) => is_overdue).length, "warn", "/invoices"],
    ["Cordoned nodes", nodes.data?.filter(isCordoned).length, "warn", "/fleet"],
  ];
  const [items, queries] = [all.filter(([, count]) => count), [gpus, invoices, nodes, storefront, cluster]];
  const [failed, isLoaded] = [queries.find(({ error, data }) => error && !data), queries.every(({ data }) => data)];
  return (
    <Card title={t("Needs attention")}>
      {items.map(([text, count = 0, tone, path]) => (
        <div key={text} class={`callout row spread ${tone}`}>
          <a href={link(path)}>{t(text)}</a>
          <strong>{number(count)}</strong>
        </div>
      ))}
      <Warnings cluster={cluster.data} />
      {failed?.error ? <Failure error={failed.error} retry={failed.reload} /> : !isLoaded && <Loading />}
      {isLoaded && !items.length && !cluster.data?.warnings?.length && <Empty>{t("Nothing needs attention.")}</Empty>}
    </Card>
  );
}
