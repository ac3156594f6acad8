// The launch form, with a live quote and the equivalent command.
import type { JSX } from "preact";
import { useRef, useState } from "preact/hooks";
import { api, body, type Schemas } from "../api/client";
import { type Query, useAction, useQuery } from "../api/query";
import { link, parameter } from "../location";
import { t } from "../text";
import { Card, Copyable, Page } from "../ui/layout";
import { Empty, Failure, Loaded } from "../ui/states";
import { type Offers, useOffers } from "./available";
import { type Form, MainFields, MoreFields, NotifyField } from "./launch-fields";
import { useIdempotentRequest } from "./once";
import { BLANK, commandLine, type Draft, type LeaseRequest, readDraft } from "./order";
import { Outlook } from "./outlook";
import { Price, pinned } from "./quote";
import { useDebounced } from "./settled";
import { UploadField, UploadProgress, useUpload } from "./upload-field";

const REFRESH_MS = 3_000;

interface Quoted {
  order: LeaseRequest;
  quote: Schemas["Quote"];
  preview: Schemas["Preview"];
}

export function useQuote(typed: LeaseRequest | undefined): Query<Quoted | undefined> {
  const order = useDebounced(typed);
  const load = async (): Promise<Quoted | undefined> => {
    if (!order) return undefined;
    const [quote, preview] = await Promise.all([
      body(api.POST("/v1/quotes", { body: order })),
      body(api.POST("/v1/previews", { body: order })),
    ]);
    return { order, quote, preview };
  };
  return useQuery(order ?? null, load, { keep: true, everyMs: REFRESH_MS });
}

/** Without `quoted`, the form has errors. */
export function LiveQuote({ quoted }: { quoted?: Query<Quoted | undefined> }): JSX.Element {
  return quoted ? (
    <Loaded query={quoted}>
      {(shown) =>
        shown && (
          <>
            <Price quote={shown.quote} order={shown.order} />
            <Outlook preview={shown.preview} />
          </>
        )
      }
    </Loaded>
  ) : (
    <Empty>{t("Correct the marked fields to get a quote.")}</Empty>
  );
}

function LaunchForm({ draft, offers, change }: Omit<Form, "errors">): JSX.Element {
  const { order, errors } = readDraft(draft, offers.currency);
  const [quoted, sendOnce, upload, action] = [
    useQuote(order),
    useIdempotentRequest<LeaseRequest>(),
    useUpload(),
    useAction(),
  ];
  const submit = async (typed: LeaseRequest, reservation: LeaseRequest["reservation"]): Promise<void> => {
    const fullRequest = { ...(await upload.attach(typed)), reservation };
    const { lease } = await sendOnce([typed, fullRequest.job?.upload?.root], fullRequest, (request) =>
      body(api.POST("/v1/leases", request)),
    );
    location.hash = link(`/leases/${lease}`);
  };
  const [[more, setMore], form] = [
    useState(Boolean(draft.zone)),
    { draft, errors, offers, change, order: quoted.data?.order },
  ];
  const send = (event: SubmitEvent & { currentTarget: HTMLFormElement }): void => {
    event.preventDefault();
    const invalid = event.currentTarget.querySelector<HTMLElement>("[aria-invalid=true]");
    invalid?.closest("details")?.setAttribute("open", "");
    invalid?.focus();
    const current = JSON.stringify(quoted.data?.order) === JSON.stringify(order) ? quoted.data : undefined;
    if (order && !action.busy) action.run(() => submit(order, pinned(current?.quote)));
  };
  return (
    <form class="launch" onSubmit={send}>
      <Card title={t("Workload")}>
        <MainFields form={form} />
        <UploadField upload={upload} />
        <NotifyField form={form} />
        <details
          class="more"
          open={more || Boolean(draft.recipe)}
          onToggle={(event) => setMore(event.currentTarget.open)}
        >
          <summary>{t("More options")}</summary>
          <MoreFields form={form} />
        </details>
      </Card>
      <div class="stack">
        <Card title={t("Quote")}>
          <LiveQuote quoted={order && quoted} />
          <UploadProgress upload={upload} />
          {action.error && action.error.message !== quoted.error?.message && <Failure error={action.error} />}
          <button type="submit" class="primary" disabled={action.busy}>
            {t("Launch")}
          </button>
        </Card>
        {/* `holdfast run` uploads files, but needs a command. */}
        {order && !(upload.files.size && order.kind === "session") && (
          <details class="more">
            <summary>{t("Equivalent command")}</summary>
            <Copyable text={commandLine(order, upload.files.size ? "run" : "lease")} />
          </details>
        )}
      </div>
    </form>
  );
}

export function Launch(): JSX.Element {
  // A link may choose the hardware, but never what runs on it.
  const linked = ["model", "gpus", "plan", "zone", "tenant"].filter(parameter).map((name) => [name, parameter(name)]);
  const [typed, setTyped] = useState<Partial<Draft>>(Object.fromEntries(linked));
  const offers = useOffers(typed.tenant ?? "");
  const firstModel = useRef<string | undefined>(undefined);
  const form = (offers: Offers): JSX.Element => {
    firstModel.current ??= (offers.offers.find(({ free }) => free) ?? offers.offers[0])?.model ?? "";
    const draft = { ...BLANK, model: firstModel.current, ...typed };
    return <LaunchForm draft={draft} offers={offers} change={(more) => setTyped((last) => ({ ...last, ...more }))} />;
  };
  return (
    <Page title={t("Launch")}>
      <Loaded query={offers}>{form}</Loaded>
    </Page>
  );
}
