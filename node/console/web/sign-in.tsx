// Signing in through the identity provider, or with an access token.
import type { JSX } from "preact";
import { useState } from "preact/hooks";
import { api, body, rejected } from "./api/client";
import { useAction, useQuery } from "./api/query";
import { parameter } from "./location";
import { Preferences } from "./shell";
import { t } from "./text";
import { Field } from "./ui/form";
import { Failure } from "./ui/states";

function reason(): string {
  switch (rejected.value?.code) {
    case undefined:
      return t("This token cannot use the console.");
    case "token-missing":
      return "";
    case "token-expired":
      return t("Your session has expired. Sign in again.");
    case "token-revoked":
      return t("Your session was revoked. Sign in again.");
    default:
      return rejected.value?.message ?? "";
  }
}

export function SignIn(): JSX.Element {
  const methods = useQuery(null, () => body(api.GET("/v1/sign-in")));
  const [token, setToken] = useState("");
  const [message] = useState(() => parameter("error") || reason());
  const action = useAction();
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
  const provider = methods.data?.oidc;
  // The proxy of `holdfast console` accepts only its own links.
  if (rejected.value?.code === "link-required") {
    return (
      <main class="gate">
        <div class="card stack">
          <h1 class="brand">{t("Sign in to Holdfast")}</h1>
          <p>{t("Run holdfast console for a new link.")}</p>
        </div>
        <Preferences />
      </main>
    );
  }
  return (
    <main class="gate">
      <form class="card stack" onSubmit={submit}>
        <h1 class="brand">{t("Sign in to Holdfast")}</h1>
        {action.error ? <Failure error={action.error} /> : message && <Failure error={new Error(message)} />}
        {provider && (
          <a class="button primary" href="/v1/sign-in/oidc">
            {t("Sign in with {provider}", { provider: provider.name })}
          </a>
        )}
        <Field
          label={t("Access token or invitation")}
          hint={t("Ask an operator for a token, or run holdfast console.")}
        >
          <input type="password" required value={token} onInput={(event) => setToken(event.currentTarget.value)} />
        </Field>
        <button type="submit" class={provider ? "" : "primary"} disabled={action.busy}>
          {t("Sign in")}
        </button>
      </form>
      <Preferences />
    </main>
  );
}
