// How to install the CLI and the Python client.
import type { JSX } from "preact";
import { isOperator } from "../session";
import { storefront } from "../storefront/public";
import { t } from "../text";
import { Card, Copyable } from "../ui/layout";

function Steps(): JSX.Element | null {
  if (!storefront.value) return null;
  const { client } = storefront.value;
  if (!client)
    return (
      <p>
        {t("Ask the operator for the Holdfast wheel for your system, and install that file with pip.")}{" "}
        {isOperator() && t("To show an install command here, set download_url under [client] in holdfast.toml.")}
      </p>
    );
  return (
    <>
      <p>{t("Install the CLI and the Python client on macOS, Windows or Linux:")}</p>
      <Copyable text={client.pip_command} />
      <p>{t("Or, outside a virtual environment, only the CLI:")}</p>
      <Copyable text={client.uv_command} />
      <p>
        {t("Then sign in with holdfast login.")}{" "}
        <a href={client.url} target="_blank" rel="noreferrer">
          {t("Downloads without Python")}
        </a>
      </p>
    </>
  );
}

export function InstallCard(): JSX.Element {
  return (
    <Card title={t("Install the client")}>
      <Steps />
    </Card>
  );
}

/** Collapsed, for forms and dialogs. */
export function InstallDetails(): JSX.Element {
  return (
    <details class="install">
      <summary>{t("Install the client")}</summary>
      <div class="stack">
        <Steps />
      </div>
    </details>
  );
}
