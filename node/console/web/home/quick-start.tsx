// A newcomer's first workspace: Jupyter on one GPU, in one click.
import type { JSX } from "preact";
import { api, body, requestId } from "../api/client";
import { useAction, useQuery } from "../api/query";
import { bytes, rate } from "../format";
import { useOffers } from "../leases/available";
import { parseImage } from "../leases/order";
import { isMember } from "../session";
import { t } from "../text";
import { Card } from "../ui/layout";
import { Empty, Failure, Loaded } from "../ui/states";

const TEMPLATE = "jupyter";
const MODELS_MAX = 4;

/** Returns the first catalog image that the template is the default for. Without one, the workspace has no image. */
async function defaultImage(): Promise<{ image?: string }> {
  const [{ images }, { templates }] = await Promise.all([body(api.GET("/v1/images")), body(api.GET("/v1/templates"))]);
  const candidates = templates.find(({ name }) => name === TEMPLATE)?.template.default_for;
  return { image: candidates?.find((image) => images.some(({ name }) => name === image)) };
}

export function QuickStart({ done }: { done: () => void }): JSX.Element {
  const [query, imageQuery, action] = [useOffers(""), useQuery(null, defaultImage), useAction()];
  const start = async (model: string): Promise<void> => {
    const { image } = imageQuery.data ?? (await defaultImage());
    // A user with the `member` role cannot see other users' private workspaces, so a random suffix avoids name clashes.
    const name = isMember() ? `notebook-${requestId().slice(-4)}` : "notebook";
    const job = image ? { image: parseImage(image) } : undefined;
    await api.POST("/v1/workspaces", { body: { name, devices: 1, models: [model], templates: [TEMPLATE], job } });
    done();
  };
  return (
    <Card title={t("Start with a Jupyter notebook")}>
      <p class="muted">
        {t("A workspace with one GPU, billed by the second until you stop it. Its files stay when it stops.")}{" "}
        {imageQuery.data?.image && t("It uses the {image} image.", { image: imageQuery.data.image })}
      </p>
      <Loaded query={query}>
        {({ offers, currency }) => {
          const priced = offers
            .flatMap(({ on_demand_micros: micros, ...offer }) => (micros == null ? [] : [{ micros, ...offer }]))
            .sort((one, other) => Number(!one.free) - Number(!other.free) || one.micros - other.micros);
          if (!priced.length) return <Empty>{t("This cluster has no GPUs yet.")}</Empty>;
          return priced.slice(0, MODELS_MAX).map(({ model, memory_mib, free, micros }, index) => (
            <div key={model} class="row spread item">
              <span>
                <strong>{model.toUpperCase()}</strong> · {bytes(memory_mib * 2 ** 20)} · {rate(micros, currency)}{" "}
                {!free && <span class="badge warn">{t("waits for a free GPU")}</span>}
              </span>
              <button
                type="button"
                class={index ? "" : "primary"}
                disabled={action.busy}
                onClick={() => action.run(() => start(model))}
              >
                {t("Start Jupyter on {model}", { model: model.toUpperCase() })}
              </button>
            </div>
          ));
        }}
      </Loaded>
      {action.error && <Failure error={action.error} />}
    </Card>
  );
}
