// The public page: the operator's GPUs and prices, and sign-up.
import type { ComponentChildren, JSX } from "preact";
import { Preferences } from "../account-bar";
import type { Schemas } from "../api/client";
import { percent } from "../billing/parts";
import { cores, gpuMemory, gpuName, memory, money, price, size } from "../format";
import { storageNote } from "../leases/quote";
import { continueAt, link, rememberUrl } from "../location";
import { TemplateCard } from "../rent/templates";
import { t } from "../text";
import { Card, Facts } from "../ui/layout";
import { Brand, HelpLink, mailLink } from "./brand";
import { signInLink, storefront } from "./public";
import "./storefront.css";

type Public = Schemas["PublicPage"];

/** The server caps the count of free GPUs that it shows to anonymous visitors. */
const FREE_MAX = 8;

export function Support(): JSX.Element | null {
  const address = storefront.value?.support;
  return address ? <a href={mailLink(address)}>{address}</a> : null;
}

interface Entrance {
  hasProvider: boolean;
  offersSignUp: boolean;
}

/** Leads to the gallery with this model, through sign-up or sign-in. */
function RentButton({ model, hasProvider, offersSignUp }: Entrance & { model: string }): JSX.Element {
  const gallery = link("/rent", { model });
  // Signing in with a token keeps the URL.
  const enter = (): void =>
    hasProvider ? continueAt(gallery) : document.querySelector<HTMLElement>("input[type=password]")?.focus();
  const href = hasProvider ? signInLink({ sign_up: offersSignUp ? "true" : undefined }) : gallery;
  return (
    <a class="button primary" href={href} onClick={enter}>
      {t("Rent {model}", { model: gpuName(model) })}
    </a>
  );
}

function Model({
  offer,
  currency,
  ...entrance
}: Entrance & { offer: Schemas["PublicModel"]; currency: string }): JSX.Element {
  const { free, disk_bytes, on_demand_micros } = offer;
  const row = (label: string, micros?: number | null): [string, string] | null =>
    micros == null ? null : [label, price(micros, currency)];
  const badges = (
    <>
      {offer.simulated && <span class="badge">{t("simulated")}</span>}
      <span class={`badge ${free ? "good" : "warn"}`}>
        {free ? t("{count} available", { count: free < FREE_MAX ? free : `${FREE_MAX}+` }) : t("all in use")}
      </span>
    </>
  );
  return (
    <Card title={gpuName(offer.model)} actions={badges}>
      {on_demand_micros != null && (
        <p>
          <strong class="headline">{price(on_demand_micros, currency)}</strong>{" "}
          <span class="muted">{t("on demand")}</span>
        </p>
      )}
      <Facts
        list
        items={[
          [t("GPU memory"), gpuMemory(offer.memory_mib)],
          [t("CPU cores"), cores(offer.cpu_milli)],
          [t("System memory"), memory(offer.host_memory_mib)],
          disk_bytes != null && [t("Local disk"), size(disk_bytes)],
        ]}
      />
      <div class="item">
        <Facts
          list
          items={[
            row(t("Spot, can be interrupted"), offer.spot_micros),
            offer.reserved_micros !== on_demand_micros && row(t("Reserved in advance"), offer.reserved_micros),
            ...offer.commitments.map(({ months, micros }) => row(t("{months}-month commitment", { months }), micros)),
          ]}
        />
      </div>
      <RentButton model={offer.model} {...entrance} />
    </Card>
  );
}

function Prices({ page, ...entrance }: Entrance & { page: Public }): JSX.Element | null {
  const { models, currency, tax_ppm, storage_micros_per_gb_month: storage } = page;
  if (!models.length || !currency) return null;
  const tax = { percent: percent(tax_ppm), tax: page.tax_name || t("Tax") };
  return (
    <>
      <div class="models">
        {models.map((offer) => (
          <Model key={offer.model} offer={offer} currency={currency} {...entrance} />
        ))}
      </div>
      <p class="muted">
        {t("Prices and resources are per GPU.")}{" "}
        {tax_ppm > 0 && t(page.tax_included ? "{tax} of {percent} is included." : "{tax} of {percent} is added.", tax)}{" "}
        {storage > 0 && storageNote(storage, currency)}
      </p>
    </>
  );
}

function SignUp({ page }: { page: Public }): JSX.Element {
  const { trial_credit_micros: trial, currency, terms_url } = page;
  const enter = (): void => {
    continueAt(link("/rent"));
    // The link that brought the visitor here comes first.
    rememberUrl();
  };
  return (
    <>
      <div class="row">
        <a class="button primary large" href={signInLink({ sign_up: "true" })} onClick={enter}>
          {t("Sign up")}
        </a>
        {trial && currency ? t("Includes {amount} of trial credit.", { amount: money(trial, currency) }) : null}
      </div>
      <p class="muted">
        {page.sign_up === "approval" && t("The operator reviews each sign-up.")}{" "}
        {terms_url && <a href={terms_url}>{t("By signing up, you accept the terms of service.")}</a>}
      </p>
    </>
  );
}

function Uses(): JSX.Element {
  const uses = [
    ["notebook", "Workspaces", "Jupyter, VS Code or SSH. Stop it, and start it again on another GPU."],
    ["network", "Training jobs", "Run on one GPU or many. After a failure, resume from the last checkpoint."],
    ["server", "Inference services", "Serve a model behind a URL, and scale with its load."],
  ] as const;
  return (
    <div class="cards uses">
      {uses.map(([picture, title, about]) => (
        <div key={title} class="choice">
          <TemplateCard picture={picture} title={t(title)} about={t(about)} />
        </div>
      ))}
    </div>
  );
}

/** Its child is the sign-in form. */
export function Landing(props: Entrance & { page: Public; children: ComponentChildren }): JSX.Element {
  const { page, children, ...entrance } = props;
  return (
    <div class="landing stack">
      <header class="row spread">
        <span class="brand">
          <Brand />
        </span>
        <div class="row">
          <HelpLink />
          <Preferences />
        </div>
      </header>
      <main class="stack">
        <div class="hero">
          <div class="stack">
            <h1>{page.headline || t("GPUs, billed by the second")}</h1>
            <p class="lead muted">
              {t("Run notebooks, training jobs and inference. Stop a workspace, and its files stay.")}
            </p>
            {entrance.offersSignUp && <SignUp page={page} />}
          </div>
          {children}
        </div>
        <Prices page={page} {...entrance} />
        <Uses />
      </main>
      <footer class="row spread">
        <Support />
        {page.terms_url && <a href={page.terms_url}>{t("Terms of service")}</a>}
      </footer>
    </div>
  );
}
