// The public page: the operator's GPUs and prices, and sign-up.
import type { ComponentChildren, JSX } from "preact";
import { Preferences } from "../account-bar";
import type { Schemas } from "../api/client";
import { percent } from "../billing/parts";
import { bytes, money, number, rate } from "../format";
import { t } from "../text";
import { Card, Facts } from "../ui/layout";
import { brand, signInLink, storefront } from "./public";
import "./storefront.css";

type Public = Schemas["PublicPage"];

/** The server caps the count of free GPUs that it shows to anonymous visitors. */
const FREE_MAX = 8;
const MIB = 2 ** 20;

export function Support(): JSX.Element | null {
  const address = storefront.value?.support;
  return address ? <a href={`mailto:${encodeURIComponent(address).replace("%40", "@")}`}>{address}</a> : null;
}

function Model({ offer, currency }: { offer: Schemas["PublicModel"]; currency: string }): JSX.Element {
  const { free, disk_bytes, on_demand_micros } = offer;
  const price = (label: string, micros?: number | null): [string, string] | null =>
    micros == null ? null : [label, rate(micros, currency)];
  const badges = (
    <>
      {offer.simulated && <span class="badge">{t("simulated")}</span>}
      <span class={`badge ${free ? "good" : "warn"}`}>
        {free ? t("{count} available", { count: free < FREE_MAX ? free : `${FREE_MAX}+` }) : t("all in use")}
      </span>
    </>
  );
  return (
    <Card title={offer.model.toUpperCase()} actions={badges}>
      {on_demand_micros != null && (
        <p>
          <strong class="headline">{rate(on_demand_micros, currency)}</strong>{" "}
          <span class="muted">{t("on demand")}</span>
        </p>
      )}
      <Facts
        list
        items={[
          [t("GPU memory"), bytes(offer.memory_mib * MIB)],
          [t("CPU cores"), number(offer.cpu_milli / 1_000, { maximumSignificantDigits: 3, roundingMode: "floor" })],
          [t("System memory"), bytes(offer.host_memory_mib * MIB)],
          disk_bytes != null && [t("Local disk"), bytes(disk_bytes)],
        ]}
      />
      <div class="item">
        <Facts
          list
          items={[
            price(t("Spot, can be interrupted"), offer.spot_micros),
            price(t("Reserved in advance"), offer.reserved_micros),
            ...offer.commitments.map(({ months, micros }) => price(t("{months}-month commitment", { months }), micros)),
          ]}
        />
      </div>
    </Card>
  );
}

function Prices({ page }: { page: Public }): JSX.Element | null {
  const { models, currency, tax_ppm, storage_micros_per_gb_month: storage } = page;
  if (!models.length || !currency) return null;
  const tax = { percent: percent(tax_ppm), tax: page.tax_name || t("Tax") };
  return (
    <>
      <div class="models">
        {models.map((offer) => (
          <Model key={offer.model} offer={offer} currency={currency} />
        ))}
      </div>
      <p class="muted">
        {t("Prices and resources are per GPU.")}{" "}
        {tax_ppm > 0 && t(page.tax_included ? "{tax} of {percent} is included." : "{tax} of {percent} is added.", tax)}{" "}
        {storage > 0 && t("Stored files cost {price} per GB-month extra.", { price: money(storage, currency, true) })}
      </p>
    </>
  );
}

function SignUp({ page }: { page: Public }): JSX.Element {
  const { trial_credit_micros: trial, currency, terms_url } = page;
  return (
    <>
      <div class="row">
        <a class="button primary large" href={signInLink({ sign_up: "true" })}>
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

/** Its child is the sign-in form. */
export function Landing(props: { page: Public; offersSignUp: boolean; children: ComponentChildren }): JSX.Element {
  const { page, offersSignUp, children } = props;
  return (
    <div class="landing stack">
      <header class="row spread">
        <span class="brand">{brand()}</span>
        <Preferences />
      </header>
      <main class="stack">
        <div class="hero">
          <div class="stack">
            <h1>{t("GPUs, billed by the second")}</h1>
            <p class="lead muted">
              {t("Run notebooks, training jobs and inference. Stop a workspace, and its files stay.")}
            </p>
            {offersSignUp && <SignUp page={page} />}
          </div>
          {children}
        </div>
        <Prices page={page} />
      </main>
      <footer class="row spread">
        <Support />
        {page.terms_url && <a href={page.terms_url}>{t("Terms of service")}</a>}
      </footer>
    </div>
  );
}
