// The dialog that starts a workspace, with a live price.
import type { JSX } from "preact";
import { useRef, useState } from "preact/hooks";
import { api } from "../api/client";
import type { Values } from "../billing/inputs";
import { type Offers, offerLabel, useOffers } from "../leases/available";
import { parseImage } from "../leases/order";
import { Price } from "../leases/quote";
import { PlanChoice } from "../rent/plan";
import { t } from "../text";
import { DialogButton, Field, PLAIN } from "../ui/form";
import { Loaded } from "../ui/states";
import { ImageField, NodeLoss, StopAfter } from "./fields";
import { NO_GPU, quotedReservation, readStart, SAME, type StartDraft, useStartQuote } from "./order";
import { hardware, type Props, paramsOf, type View, Warnings } from "./status";

const UNCHANGED: StartDraft = { model: SAME, count: "1", duration: "" };

interface Choice {
  draft: StartDraft;
  reservation?: string;
}

/** `choiceRef` gets what is chosen. */
function Fields(props: Offers & { workspace: View; choiceRef: { current: Choice } }): JSX.Element {
  const { workspace, offers, currency, choiceRef } = props;
  const [{ tenant, request: last }, [draft, setDraft]] = [workspace, useState(UNCHANGED)];
  const quoted = useStartQuote(draft, tenant, last);
  choiceRef.current = { draft, reservation: quotedReservation(draft, quoted.data) };
  const change = (more: Partial<StartDraft>): void => setDraft((before) => ({ ...before, ...more }));
  const models = draft.model === SAME ? quoted.data?.order.models : [draft.model];
  const hasGpus = draft.model === SAME ? workspace.gpus !== "none" : draft.model !== NO_GPU;
  return (
    <>
      <Field label={t("GPU model")}>
        <select value={draft.model} onChange={(event) => change({ model: event.currentTarget.value })}>
          <option value={SAME}>{t("{gpus}, as before", { gpus: hardware(workspace) })}</option>
          {offers.map((offer) => (
            <option key={offer.model} value={offer.model}>
              {offerLabel(offer, currency)}
            </option>
          ))}
          <option value={NO_GPU}>{t("No GPU")}</option>
        </select>
      </Field>
      <div class="launch-fields">
        {hasGpus && draft.model !== SAME && (
          <Field label={t("Number of GPUs")}>
            <input
              value={draft.count}
              onInput={(event) => change({ count: event.currentTarget.value })}
              inputMode="numeric"
              required
              {...PLAIN}
            />
          </Field>
        )}
        <StopAfter value={draft.duration} change={(duration) => change({ duration })} />
      </div>
      {hasGpus && (
        <PlanChoice
          value={draft.plan ?? (last && "plan" in last ? String(last.plan) : "")}
          change={(plan) => change({ plan })}
          offer={models?.length === 1 ? offers.find(({ model }) => model === models[0]) : undefined}
          currency={currency}
          order={quoted.data?.order}
        />
      )}
      <details class="more">
        <summary>{t("More options")}</summary>
        <div class="stack">
          <NodeLoss last={last} />
          <ImageField
            label={t("New image")}
            hint={t("Optional. Only /workspace and /tmp move to it; installed packages stay in a snapshot.")}
            tenant={tenant}
            fallback={workspace.image}
          />
        </div>
      </details>
      <Loaded query={quoted}>{({ order, quote }) => <Price order={order} quote={quote} />}</Loaded>
    </>
  );
}

function Form(props: { workspace: View; choiceRef: { current: Choice } }): JSX.Element {
  return <Loaded query={useOffers(props.workspace.tenant)}>{(offers) => <Fields {...props} {...offers} />}</Loaded>;
}

export function StartButton({ workspace, done }: Props): JSX.Element {
  const choiceRef = useRef<Choice>({ draft: UNCHANGED });
  const submit = async (value: Values): Promise<undefined> => {
    const [image, onLoss, { draft, reservation }] = [value("image").trim(), value("on_node_loss"), choiceRef.current];
    const start = {
      ...readStart(draft),
      reservation,
      job: image ? { image: parseImage(image) } : undefined,
      // Until the fields have loaded, the last choice stays.
      on_node_loss: onLoss === "stop" ? ("stop" as const) : onLoss ? null : undefined,
    };
    await api.POST("/v1/workspaces/{name}/start", { params: paramsOf(workspace), body: start });
    done();
  };
  const closed = (): void => {
    choiceRef.current = { draft: UNCHANGED };
  };
  const title = t("Start {name}", { name: workspace.name });
  return (
    <DialogButton label={t("Start")} title={title} look="primary" submit={submit} closed={closed}>
      <Warnings of={workspace} />
      <Form workspace={workspace} choiceRef={choiceRef} />
    </DialogButton>
  );
}
