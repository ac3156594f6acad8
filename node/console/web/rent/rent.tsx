// The gallery that creates a workspace: a template, a GPU and a plan, each with a default.
import type { JSX } from "preact";
import { useRef, useState } from "preact/hooks";
import { api, body, requestId, type Schemas } from "../api/client";
import { useAction, useQuery } from "../api/query";
import { chosenTenant } from "../billing/inputs";
import { percent } from "../billing/parts";
import { duration } from "../format";
import { type Offers, useListed, useOffers } from "../leases/available";
import { parseImage, parseName } from "../leases/order";
import { Price } from "../leases/quote";
import { TenantField } from "../leases/tenant-field";
import { link, parameter, setParameters } from "../location";
import { isAdmin, isMember } from "../session";
import { t } from "../text";
import { Choices } from "../ui/choices";
import { Field, PLAIN } from "../ui/form";
import { Card, Page } from "../ui/layout";
import { Failure, Loaded } from "../ui/states";
import { ImageField, NodeLoss, StopAfter } from "../workspaces/fields";
import { NO_GPU, quotedReservation, readStart, type StartDraft, useStartQuote } from "../workspaces/order";
import { forRent, GpuChoice, useIdleModels } from "./gpus";
import { PlanChoice } from "./plan";
import { OWN_IMAGE, type Template, TemplateCard, templatesOf, useCatalog } from "./templates";
import "./rent.css";

/** Returns a name that starts with `stem`, and that no workspace or volume has. */
function useFreeName(stem: string, tenant?: string): string {
  // A member cannot see other users' private workspaces, so a random suffix avoids their names.
  const [suffix] = useState(isMember() ? `-${requestId().slice(-4)}` : "");
  const { data: taken } = useQuery(tenant, async () => {
    const params = { query: { tenant: tenant ?? "default" } };
    const [{ workspaces }, { volumes }] = await Promise.all([
      body(api.GET("/v1/workspaces", { params })),
      body(api.GET("/v1/volumes", { params })),
    ]);
    return new Set([...workspaces, ...volumes].map(({ name }) => name));
  });
  let name = stem + suffix;
  for (let number = 2; taken?.has(name); number++) name = `${stem}${suffix}-${number}`;
  return name;
}

function Savings({ listed }: { listed?: Schemas["PublicModel"] }): JSX.Element | null {
  const least = Math.min(...(listed?.commitments.map(({ micros }) => micros) ?? []));
  const saved = Math.floor(100 - (100 * least) / (listed?.on_demand_micros ?? 0));
  if (!listed || !isAdmin() || !(saved > 0)) return null;
  return (
    <p>
      <a href={link("/commitments", { model: listed.model, tenant: parameter("tenant") })}>
        {t("Save up to {percent} with a commitment", { percent: percent(saved * 10_000) })}
      </a>
    </p>
  );
}

interface FormProps extends Offers {
  templates: [...Template[], Template];
  idle: string[];
}

/** The choices are in the URL, so that links can make them. An image never comes from a link. */
function useChoices({ templates, offers, idle }: FormProps): { template: Template; draft: StartDraft } {
  const usual = offers.find(({ model }) => idle.includes(model)) ?? offers.find(({ free }) => free) ?? offers[0];
  // The default must not change under the pointer when a GPU is taken.
  const first = useRef(usual?.model ?? NO_GPU).current;
  const model = [...offers.map(({ model }) => model), NO_GPU].find((model) => model === parameter("model")) ?? first;
  return {
    template: templates.find(({ id }) => id === parameter("template")) ?? templates[0],
    draft: { model, count: parameter("gpus") || "1", duration: "", plan: parameter("plan") || undefined },
  };
}

function Form(props: FormProps): JSX.Element {
  const { templates, offers, currency, idle } = props;
  const [tenant, { template, draft: chosen }, [time, setTime]] = [chosenTenant(), useChoices(props), useState("")];
  const draft = { ...chosen, duration: time };
  const [quoted, action, listed] = [useStartQuote(draft, tenant), useAction(), useListed()];
  const [freeName, quote] = [useFreeName(template.name, tenant), quoted.data?.quote];
  const create = async (values: FormData): Promise<void> => {
    const value = (name: string): string => String(values.get(name) ?? "").trim();
    const [name, image] = [parseName(value("name") || freeName), value("image") || template.image];
    const { plan, devices = 0, ...start } = readStart(draft);
    const order = {
      ...start,
      name,
      devices,
      plan: plan ?? undefined,
      reservation: quotedReservation(draft, quoted.data),
      job: image ? { image: parseImage(image) } : undefined,
      templates: template.programs,
      on_node_loss: value("on_node_loss") === "stop" ? ("stop" as const) : undefined,
    };
    await api.POST("/v1/workspaces", { params: { query: { tenant } }, body: order });
    location.hash = link(`/workspaces/${name}`, { tenant });
  };
  const send = (event: SubmitEvent & { currentTarget: HTMLFormElement }): void => {
    event.preventDefault();
    const values = new FormData(event.currentTarget);
    if (!action.busy) action.run(() => create(values));
  };
  const [offer, isOwn] = [offers.find(({ model }) => model === draft.model), template.id === OWN_IMAGE];
  const image = (
    <ImageField
      label={t("Image")}
      hint={t("A catalog name, a saved image or a registry reference.")}
      tenant={tenant}
      fallback={template.image}
      required={isOwn}
    />
  );
  return (
    <form class="rent" onSubmit={send}>
      <div class="steps">
        <Choices
          label={t("Choose a template")}
          value={template.id}
          change={(template) => setParameters({ template })}
          options={templates.map((one) => ({ value: one.id, view: <TemplateCard {...one} /> }))}
        >
          {isOwn && image}
        </Choices>
        <GpuChoice
          {...{ offers, currency, idle, listed }}
          label={t("Choose a GPU")}
          model={draft.model}
          count={draft.count}
          change={(choice) => setParameters(choice.model ? { ...choice, plan: undefined } : choice)}
        />
        {offer && (
          <PlanChoice
            offer={offer}
            currency={currency}
            order={quoted.data?.order}
            label={t("Choose a plan")}
            value={draft.plan ?? ""}
            change={(plan) => setParameters({ plan })}
          >
            {!quote?.reservation && !quote?.idle_reservation && (
              <Savings listed={listed?.find(({ model }) => model === offer.model)} />
            )}
          </PlanChoice>
        )}
        <details class="more">
          <summary>{t("More options")}</summary>
          <div class="launch-fields">
            <Field label={t("Name")}>
              <input name="name" placeholder={freeName} {...PLAIN} />
            </Field>
            <StopAfter value={time} change={setTime} />
            {!isOwn && image}
            <NodeLoss />
          </div>
        </details>
      </div>
      <Card title={template.title}>
        <Loaded query={quoted}>
          {({ order, quote }) => (
            <>
              <Price order={order} quote={quote} />
              <p>
                {t("It stops after {time}, unless you stop or extend it. Its files stay.", {
                  time: duration(order.duration_ms, "long"),
                })}
              </p>
            </>
          )}
        </Loaded>
        {action.error && action.error.message !== quoted.error?.message && <Failure error={action.error} />}
        <button type="submit" class="primary large" disabled={action.busy}>
          {t("Start workspace")}
        </button>
      </Card>
    </form>
  );
}

export function Rent(): JSX.Element {
  const tenant = parameter("tenant");
  const [catalog, offers, idle] = [useCatalog(), useOffers(tenant), useIdleModels(chosenTenant())];
  const subtitle = (
    <p>
      {t("A workspace is your own machine. It keeps its files when it stops.")}{" "}
      <a href={link("/launch", { model: parameter("model").replace(NO_GPU, ""), tenant })}>{t("Run a job instead")}</a>
    </p>
  );
  const form = (templates: FormProps["templates"], { offers, currency }: Offers): JSX.Element => (
    <Loaded query={idle}>
      {(idle) => <Form templates={templates} offers={forRent(offers)} currency={currency} idle={idle} />}
    </Loaded>
  );
  return (
    <Page
      title={t("Rent a GPU")}
      subtitle={subtitle}
      actions={<TenantField value={tenant} none={t("Default")} change={(tenant) => setParameters({ tenant })} />}
    >
      <Loaded query={catalog}>
        {(catalog) => <Loaded query={offers}>{(offers) => form(templatesOf(catalog), offers)}</Loaded>}
      </Loaded>
    </Page>
  );
}
