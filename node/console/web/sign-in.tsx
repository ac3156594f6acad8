// Signing in through the identity provider, or with an access token.
import type { JSX } from "preact";
import { useEffect, useState } from "preact/hooks";
import { InstallDetails } from "./access/install";
import { Preferences } from "./account-bar";
import { ApiError, api, body, sessionError } from "./api/client";
import { useAction, useQuery } from "./api/query";
import { parameter, rememberUrl } from "./location";
import { Brand } from "./storefront/brand";
import { Landing } from "./storefront/landing";
import { brand, loadStorefront, signInLink, storefront } from "./storefront/public";
import { t } from "./text";
import { Field } from "./ui/form";
import { Failure, Loading } from "./ui/states";

const PRICES_MS = 30_000;

function reason(rejection: ApiError | null): string {
  switch (rejection?.code) {
    case undefined:
      return t("This token cannot use the console.");
    case "token-missing":
      return "";
    case "token-expired":
      return t("Your session has expired. Sign in again.");
    case "token-revoked":
      return t("Your session was revoked. Sign in again.");
    default:
      return rejection?.message ?? "";
  }
}

/** Shows why single sign-on failed, after the redirect from the identity provider. */
export function SignInOutcome(): JSX.Element | null {
  const error = new ApiError(403, parameter("code"), parameter("error"));
  if (!error.detail) return null;
  return error.code === "sign-up-pending" ? <p class="callout busy">{error.message}</p> : <Failure error={error} />;
}

/** With `isPublic`, most visitors have no token, so its form is collapsed. */
function Methods({ provider, isPublic }: { provider?: string; isPublic?: boolean }): JSX.Element {
  const [[token, setToken], [rejection], action] = [useState(""), useState(sessionError.peek()), useAction()];
  const submit = (event: Event): void => {
    event.preventDefault();
    action.run(async () => {
      // An invitation holds the token among other things.
      const bearer = token.replace(/\s/g, "").match(/hfa\.[0-9a-f]+\.[0-9a-f]+/)?.[0] ?? encodeURI(token.trim());
      await api.POST("/v1/session", { headers: { authorization: `Bearer ${bearer}` } });
      if (parameter("error")) location.hash = "";
      location.reload();
    });
  };
  const message = !parameter("error") && reason(rejection);
  const error = action.error ?? (message && new Error(message));
  const form = (
    <form class="stack" onSubmit={submit}>
      <Field label={t("Access token or invitation")} hint={t("An administrator or the operator can create one.")}>
        <input type="password" required value={token} onInput={(event) => setToken(event.currentTarget.value)} />
      </Field>
      <button type="submit" class={provider ? "" : "primary"} disabled={action.busy}>
        {t("Sign in")}
      </button>
    </form>
  );
  return (
    <>
      {error ? <Failure error={error} /> : <SignInOutcome />}
      {provider && (
        <a class={isPublic ? "button" : "button primary"} href={signInLink({})} onClick={rememberUrl}>
          {t("Sign in with {provider}", { provider })}
        </a>
      )}
      {provider && isPublic ? (
        <details class="other-sign-in">
          <summary>{t("Use a token")}</summary>
          {form}
        </details>
      ) : (
        form
      )}
      <InstallDetails />
    </>
  );
}

export function SignIn(): JSX.Element {
  // Signing in must work without the public page.
  const load = () => Promise.all([body(api.GET("/v1/sign-in")), loadStorefront().catch(() => {})]);
  const { data, error } = useQuery(null, load, { everyMs: PRICES_MS });
  const [provider, page, name] = [data?.[0].oidc?.name, storefront.value, brand()];
  useEffect(() => {
    document.title = name;
  }, [name]);
  if (!data && !error)
    return (
      <main class="gate">
        <Loading />
      </main>
    );
  const title = t("Sign in to {name}", { name });
  // The proxy of `holdfast console` accepts only its own links.
  const needsLink = sessionError.value?.code === "link-required";
  if (page && !needsLink && (page.models.length || page.sign_up !== "off")) {
    const hasApplied = ["sign-up-pending", "sign-up-rejected"].includes(parameter("code"));
    return (
      <Landing
        page={page}
        hasProvider={Boolean(provider)}
        offersSignUp={Boolean(provider) && page.sign_up !== "off" && !hasApplied}
      >
        <div class="card stack">
          <h2>{title}</h2>
          <Methods provider={provider} isPublic />
        </div>
      </Landing>
    );
  }
  return (
    <main class="gate">
      <div class="card stack">
        <h1 class="brand">
          <Brand text={title} />
        </h1>
        {needsLink ? <p>{t("Run holdfast console for a new link.")}</p> : <Methods provider={provider} />}
      </div>
      <Preferences />
    </main>
  );
}
