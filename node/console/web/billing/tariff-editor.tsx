// Edits the whole tariff, and shows the changes before they apply.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { amountText, parseAmount } from "../amount";
import { api, body, type Schemas } from "../api/client";
import { useAction, useQuery } from "../api/query";
import { time } from "../format";
import { link } from "../location";
import { t } from "../text";
import { Field, PLAIN } from "../ui/form";
import { Card, Page } from "../ui/layout";
import { Failure, Loaded } from "../ui/states";
import { Differences } from "./prices";
import { GROUPS, inputText, SETTINGS, type Setting, withSetting } from "./settings";
import { differences, PLANS, type Plan, price, withPrices } from "./tariff";

type Pricing = Schemas["PricingView"];
type PricingRequest = Schemas["PricingOrder"];
/** The text of each input that the operator has touched. */
type Edits = Record<string, string>;

/** The tariff in force, and the GPU models that the cluster has. */
interface Base {
  pricing: Pricing;
  models: string[];
}

function priceInputs(models: string[]): { name: string; label: string; model: string; plan: Plan }[] {
  return models.flatMap((model) =>
    PLANS.map(([plan, title]) => ({ name: `${model}/${plan}`, label: `${model} · ${t(title)}`, model, plan })),
  );
}

function buildRequest({ pricing, models }: Base, edits: Edits): PricingRequest {
  const parsed = <T,>(name: string, label: string, parse: (text: string) => T): T | undefined => {
    try {
      return edits[name] === undefined ? undefined : parse(edits[name].trim());
    } catch (error) {
      document.getElementsByName(name)[0]?.focus();
      throw new Error(t("{field}: {problem}", { field: label, problem: (error as Error).message }));
    }
  };
  const currency = (edits.currency ?? pricing.tariff.currency).toUpperCase().replace("RMB", "CNY");
  let [tariff, policy] = [{ ...pricing.tariff, currency, version: pricing.tariff.version + 1 }, pricing.policy];
  // A GPU that is added later must not rent for its dollar price in yuan.
  if (currency !== pricing.tariff.currency) tariff.prices = tariff.prices.filter(({ model }) => models.includes(model));
  for (const { name, label, model, plan } of priceInputs(models)) {
    const micros = parsed(name, label, (text) => (text ? parseAmount(text, currency) : null));
    if (micros !== undefined) tariff = withPrices(tariff, tariff.version, model, new Map([[plan, micros]]));
  }
  for (const setting of SETTINGS)
    policy = parsed(setting.path, t(setting.label), (text) => withSetting(policy, setting, text, currency)) ?? policy;
  return { tariff, policy, effective_ms: edits.effective ? Date.parse(edits.effective) : undefined };
}

function Inputs({
  base: { pricing, models },
  edits,
  change,
}: {
  base: Base;
  edits: Edits;
  change: (edits: Edits) => void;
}): JSX.Element {
  const bind = (name: string, initial: string): object => ({
    name,
    value: edits[name] ?? initial,
    onInput: (event: { currentTarget: { value: string } }) => change({ ...edits, [name]: event.currentTarget.value }),
  });
  const input = (setting: Setting): JSX.Element => {
    const [{ kind, unset }, bound] = [setting, bind(setting.path, inputText(pricing.policy, setting))];
    if (kind.rows) return <textarea {...bound} {...PLAIN} rows={kind.rows} />;
    if (!kind.choices) return <input {...bound} {...PLAIN} placeholder={unset && t(unset)} />;
    return (
      <select {...bound}>
        {kind.choices.map(([value, title]) => (
          <option key={value} value={value}>
            {t(title)}
          </option>
        ))}
      </select>
    );
  };
  return (
    <>
      <Card title={t("Prices")}>
        <div class="tariff-fields">
          <Field label={t("Currency")} hint={t("A code such as USD or CNY.")}>
            <input {...bind("currency", pricing.tariff.currency)} {...PLAIN} required pattern="[A-Za-z]{3}" />
          </Field>
          <Field label={t("Takes effect")} hint={t("In your time zone. If empty, it applies at once.")}>
            <input {...bind("effective", "")} type="datetime-local" />
          </Field>
        </div>
        <div class="tariff-fields">
          {priceInputs(models).map(({ name, label, model, plan }) => (
            <Field key={name} label={label}>
              <input {...bind(name, amountText(price(pricing.tariff, model, plan)))} {...PLAIN} inputMode="decimal" />
            </Field>
          ))}
        </div>
        <p class="muted">
          {t("Per GPU and hour, for new leases and reservations. An empty field removes that price.")}
        </p>
      </Card>
      {GROUPS.map(([title, settings]) => (
        <Card key={title} title={t(title)}>
          <div class="tariff-fields">
            {settings.map((setting) => (
              <Field key={setting.path} label={t(setting.label)} hint={setting.hint && t(setting.hint)}>
                {input(setting)}
              </Field>
            ))}
          </div>
        </Card>
      ))}
    </>
  );
}

function Review({
  pricing,
  request,
  back,
}: {
  pricing: Pricing;
  request: PricingRequest;
  back: () => void;
}): JSX.Element {
  const [action, { scheduled }, { currency }] = [useAction(), pricing, request.tariff];
  const apply = async (): Promise<void> => {
    await api.PUT("/v1/pricing", { body: request });
    location.hash = link("/prices");
  };
  return (
    <Card title={request.effective_ms ? t("Scheduled for {time}", { time: time(request.effective_ms) }) : t("Changes")}>
      {currency !== pricing.tariff.currency && (
        <p class="banner">
          {t(
            "Nothing is converted. Prices keep their numbers in {currency}, and balances stay in the old currency. Models that the cluster lacks lose their prices.",
            {
              currency,
            },
          )}
        </p>
      )}
      {scheduled && (
        <p class="banner">
          {t("This discards the tariff scheduled for {time}.", { time: time(scheduled.effective_ms) })}
        </p>
      )}
      <Differences label={t("Changes")} now={pricing} later={request} />
      <p class="muted">
        {t(
          "Leases keep their prices until they are renewed, services for the notice period, and reservations to their end. Invoice settings apply to the open month.",
        )}
      </p>
      {action.error && <Failure error={action.error} />}
      <div class="row end">
        <button type="button" onClick={back}>
          {t("Keep editing")}
        </button>
        <button type="button" class="primary" disabled={action.busy} onClick={() => action.run(apply)}>
          {t("Save tariff")}
        </button>
      </div>
    </Card>
  );
}

function Editor(base: Base): JSX.Element {
  const [[edits, setEdits], action] = [useState<Edits>({}), useAction()];
  const [review, setReview] = useState<{ pricing: Pricing; request: PricingRequest }>();
  if (review) return <Review {...review} back={() => setReview(undefined)} />;
  const check = (event: Event): void => {
    event.preventDefault();
    action.run(async () => {
      // Apply the edits to the newest tariff. Its version number then detects a concurrent change during the review.
      const pricing = await body(api.GET("/v1/pricing"));
      const request = buildRequest({ ...base, pricing }, edits);
      if (!differences(pricing, request).length) throw new Error(t("Nothing has changed."));
      await api.PUT("/v1/pricing", { body: { ...request, dry_run: true } });
      setReview({ pricing, request });
      scrollTo(0, 0);
    });
  };
  return (
    <form class="stack" onSubmit={check}>
      <Inputs base={base} edits={edits} change={setEdits} />
      <div class="row end pinned">
        {action.error && <Failure error={action.error} />}
        <a class="button" href={link("/prices")}>
          {t("Cancel")}
        </a>
        <button type="submit" class="primary" disabled={action.busy}>
          {t("Review changes")}
        </button>
      </div>
    </form>
  );
}

export function TariffEditor(): JSX.Element {
  const load = async (): Promise<Base> => {
    const [pricing, { offers }] = await Promise.all([body(api.GET("/v1/pricing")), body(api.GET("/v1/offers"))]);
    return { pricing, models: offers.map(({ model }) => model) };
  };
  const query = useQuery(null, load, { on: ({ type }) => /^holdfast\.(tariff|policy)-set/.test(type) });
  return (
    <Page title={t("Edit tariff")}>
      <Loaded query={query}>{(base) => <Editor {...base} />}</Loaded>
    </Page>
  );
}
