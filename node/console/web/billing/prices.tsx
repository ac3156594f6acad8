// The tariff: prices by model and plan, fees, and the scheduled change.
import type { ComponentChildren, JSX } from "preact";
import { amountText, parseAmount } from "../amount";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { gpuName, money, time } from "../format";
import { link, parameter, setParameters } from "../location";
import { isOperator } from "../session";
import { t } from "../text";
import { DialogButton, Field } from "../ui/form";
import { Card, Facts, Page } from "../ui/layout";
import { Loaded } from "../ui/states";
import { Check, Edit, edited, filterBySearch, Search, type Values } from "./inputs";
import { PagedTable } from "./parts";
import { GROUPS, shownText } from "./settings";
import { type Changes, differences, PLANS, type Plan, type Pricing, price, setPrices } from "./tariff";

interface Props {
  pricing: Schemas["PricingView"];
  done: () => void;
}

/** Without `model`, it adds one. */
function EditPrices({ pricing: { tariff, scheduled }, model, done }: Props & { model?: string }): JSX.Element {
  const submit = async (value: Values): Promise<undefined> => {
    const name = model ?? value("model").trim().toLowerCase().replace(/\s+/g, "-");
    if (!model && tariff.prices.some((price) => price.model === name))
      throw new Error(t("{model} already has prices. Edit them in the table.", { model: name }));
    const changes: Changes = new Map();
    for (const [plan] of PLANS) {
      if (edited(value, plan)) changes.set(plan, value(plan).trim() ? parseAmount(value(plan), tariff.currency) : null);
    }
    if (!model && !changes.size) throw new Error(t("Enter an amount such as 60 or 2.90."));
    const listed = changes.size ? await setPrices(name, changes, Boolean(value("scheduled"))) : name;
    if (!model) setParameters({ q: listed });
    done();
  };
  return (
    <DialogButton
      label={t(model ? "Edit" : "Add model")}
      title={model ? gpuName(model) : t("New GPU model")}
      look={model ? "small" : ""}
      submit={submit}
    >
      {!model && (
        <Field label={t("GPU model")}>
          <input name="model" required autocomplete="off" />
        </Field>
      )}
      <p class="muted">{t("Per GPU and hour, for new leases and reservations. An empty field removes that price.")}</p>
      {PLANS.map(([plan, title]) => (
        <Edit
          key={plan}
          name={plan}
          label={`${t(title)} (${tariff.currency})`}
          initial={amountText(price(tariff, model ?? "", plan))}
        />
      ))}
      {scheduled && (
        <>
          <p class="banner">
            {t("The tariff scheduled for {time} stays, and then replaces all prices.", {
              time: time(scheduled.effective_ms),
            })}
          </p>
          <Check name="scheduled" label={t("Make this change in the scheduled tariff too")} />
        </>
      )}
    </DialogButton>
  );
}

export function Differences({ label, now, later }: { label: string; now: Pricing; later: Pricing }): JSX.Element {
  // An amount stays on one line.
  const value = (text = "–"): JSX.Element => <span class={/^\S{1,14}$/.test(text) ? "whole" : "address"}>{text}</span>;
  return (
    <PagedTable
      label={label}
      rows={differences(now, later)}
      rowKey={({ name }) => name}
      limit={20}
      empty={t("The scheduled tariff equals the current one.")}
      columns={[
        { title: t("Item"), cell: ({ name }) => name },
        { title: t("Current value"), name: true, cell: ({ now }) => value(now) },
        { title: t("New value"), name: true, cell: ({ later }) => <strong>{value(later)}</strong> },
      ]}
    />
  );
}

function Scheduled({ pricing, done }: Props): JSX.Element | null {
  const { scheduled } = pricing;
  if (!scheduled) return null;
  const cancel = async (): Promise<undefined> => {
    await api.DELETE("/v1/pricing/scheduled");
    done();
  };
  const title = t("Scheduled for {time}", { time: time(scheduled.effective_ms) });
  return (
    <Card
      title={title}
      actions={
        isOperator() && (
          <DialogButton label={t("Discard change")} title={title} look="small danger" submit={cancel}>
            <p>{t("The scheduled tariff is deleted, and the current one stays in force.")}</p>
          </DialogButton>
        )
      }
    >
      <Differences label={t("Scheduled change")} now={pricing} later={scheduled} />
    </Card>
  );
}

function PriceList({ pricing, done }: Props): JSX.Element {
  const { tariff, spot } = pricing;
  // A tariff lists the whole catalog, so the cluster's own models come first.
  const offers = useQuery("offers", () => body(api.GET("/v1/offers"))).data?.offers;
  const installed = new Set(offers?.map(({ model }) => model));
  const models = [...new Set(tariff.prices.map(({ model }) => model))];
  models.sort((one, other) => Number(installed.has(other)) - Number(installed.has(one)));
  const show = (micros: number | undefined): string =>
    micros === undefined ? "–" : money(micros, tariff.currency, true);
  const cell = (model: string, plan: Plan): ComponentChildren => {
    const [listed, charged] = [
      price(tariff, model, plan),
      spot.find((spot) => plan === "spot" && spot.model === model),
    ];
    return (
      <>
        {show(listed)}
        {charged && charged.micros_per_device_hour !== listed && (
          <div class="muted">{t("now {amount}", { amount: show(charged.micros_per_device_hour) })}</div>
        )}
        {charged?.next && (
          <div class="muted">
            {t("{amount} from {time}", { amount: show(charged.next.micros), time: time(charged.next.from) })}
          </div>
        )}
      </>
    );
  };
  return (
    <Card title={t("Per GPU and hour")}>
      <div class="filters">
        <Search label={t("Find a model")} />
      </div>
      <PagedTable
        label={t("Prices")}
        rows={filterBySearch(models, (model) => `${model} ${gpuName(model)}`)}
        rowKey={(model) => model}
        filters={parameter("q")}
        limit={8}
        empty={t("No model matches.")}
        columns={[
          {
            title: t("GPU model"),
            cell: (model) => (installed.has(model) ? <strong>{gpuName(model)}</strong> : gpuName(model)),
          },
          ...PLANS.map(([plan, title]) => ({
            title: t(title),
            numeric: true,
            minor: plan === "reserved",
            cell: (model: string) => cell(model, plan),
          })),
          isOperator() && {
            title: t("Actions"),
            numeric: true,
            cell: (model) => <EditPrices pricing={pricing} model={model} done={done} />,
          },
        ]}
      />
      <p class="muted">{t("Without a reserved price, a reservation costs the on-demand price.")}</p>
    </Card>
  );
}

export function Prices(): JSX.Element {
  const query = useQuery("pricing", () => body(api.GET("/v1/pricing")), {
    on: ({ type }) => /^holdfast\.(tariff-|policy-set|spot-price-)/.test(type),
  });
  const { data: pricing, reload: done } = query;
  return (
    <Page
      title={t("Prices")}
      subtitle={
        pricing &&
        t("Tariff version {version}, in {currency}", {
          version: pricing.tariff.version,
          currency: pricing.tariff.currency,
        })
      }
      actions={
        pricing &&
        isOperator() && (
          <>
            <EditPrices pricing={pricing} done={done} />
            <a class="button primary" href={link("/prices/edit")}>
              {t("Edit tariff")}
            </a>
          </>
        )
      }
    >
      <Loaded query={query}>
        {(pricing) => (
          <>
            <Scheduled pricing={pricing} done={done} />
            <PriceList pricing={pricing} done={done} />
            <div class="tariff">
              {GROUPS.map(([title, settings]) => (
                <Card key={title} title={t(title)}>
                  <Facts
                    list
                    items={settings.map((one) => [
                      t(one.label),
                      shownText(pricing.policy, one, pricing.tariff.currency),
                    ])}
                  />
                </Card>
              ))}
            </div>
          </>
        )}
      </Loaded>
    </Page>
  );
}
