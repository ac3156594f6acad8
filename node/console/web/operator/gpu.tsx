// One GPU: its health, holder and history.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { bytes, number, time } from "../format";
import { link } from "../location";
import { isOperator } from "../session";
import { t } from "../text";
import { Chart } from "../ui/chart";
import { DialogButton } from "../ui/form";
import { Card, Facts, Page } from "../ui/layout";
import { Empty, Loaded } from "../ui/states";
import { type GpuView, gpuName, holders, useGpus, useReadings } from "./inventory";
import { formatReading, MEASURES, MEMORY, type Measure, UTILIZATION } from "./measures";
import { Health, LeaseLinks, ReasonField } from "./parts";
import { READING_RANGES, timeRange } from "./range";

const HISTORY_POLL_MS = 5_000;

type Series = Schemas["SeriesSet"];

/** Reloads a mostly empty range from its first value, so that a new GPU's data fills the chart. */
async function loadHistory(gpu: string, sinceMs: number): Promise<Series> {
  const from = (since_ms: number): Promise<Series> =>
    body(api.GET("/v1/gpus/{gpu}/series", { params: { path: { gpu }, query: { since_ms } } }));
  const whole = await from(sinceMs);
  const first = whole.times_ms.findIndex((_, at) => MEASURES.some(({ field }) => whole.series[0]?.[field][at] != null));
  return first > whole.times_ms.length / 2 ? from((whole.times_ms[first] ?? sinceMs) - whole.step_ms) : whole;
}

function History({ gpu }: { gpu: GpuView }): JSX.Element {
  const [rangeMs, range] = timeRange(READING_RANGES, "24h");
  const load = (): Promise<Series> => loadHistory(gpu.id, Date.now() - rangeMs);
  const history = useQuery(rangeMs, load, { everyMs: HISTORY_POLL_MS, keep: true });
  const axisMax = (measure: Measure): number | undefined =>
    measure === UTILIZATION ? 100 : measure === MEMORY ? gpu.memory_mib / MEMORY.scale : undefined;
  return (
    <Card title={t("History")} actions={range}>
      <Loaded query={history}>
        {({ times_ms, series }) => (
          <div class="columns">
            {MEASURES.map((measure) => (
              <Chart
                key={measure.field}
                title={t(measure.title)}
                unit={measure.unit}
                times={times_ms}
                max={axisMax(measure)}
                series={series.map((one) => ({
                  label: t(measure.title),
                  values: one[measure.field].map((raw) => (raw === null ? null : raw / measure.scale)),
                }))}
              />
            ))}
          </div>
        )}
      </Loaded>
    </Card>
  );
}

function HealthActions({ gpu }: { gpu: GpuView }): JSX.Element {
  const name = { gpu: `${gpu.label} · ${gpuName(gpu)}` };
  // `grade` is the API's name for a GPU's health status.
  const setHealth =
    (grade: GpuView["grade"]) =>
    async (value: (name: string) => string): Promise<undefined> => {
      const body = { grade, reason: value("reason") };
      await api.POST("/v1/gpus/{gpu}/grade", { params: { path: { gpu: gpu.id } }, body });
    };
  return (
    <>
      {gpu.grade !== "healthy" && (
        <DialogButton
          label={t("Return to service")}
          title={t("Return {gpu} to service", name)}
          look="primary"
          submit={setHealth("healthy")}
        >
          <p>{t("The GPU takes new leases again. Repair or reset it first if it had a fault.")}</p>
          {gpu.checks?.some(({ name }) => name === "kernel") && (
            <p>{t("It must first pass the kernel check. This page shows the result.")}</p>
          )}
          <ReasonField />
        </DialogButton>
      )}
      {gpu.grade !== "quarantined" && (
        <DialogButton
          label={t("Take out of service")}
          title={t("Take {gpu} out of service", name)}
          look="danger"
          submit={setHealth("quarantined")}
        >
          <p>{t("The GPU is quarantined. Its workloads stop and resume elsewhere from their last checkpoint.")}</p>
          <ReasonField />
        </DialogButton>
      )}
    </>
  );
}

function GpuFacts({ gpu }: { gpu: GpuView }): JSX.Element {
  const { details } = gpu;
  const passedMs = Math.max(0, ...(gpu.checks ?? []).map(({ passed_ms }) => passed_ms ?? 0));
  const running = gpu.checks?.find(({ outcome }) => outcome === "running");
  const shared = gpu.parts?.reduce((milli, part) => milli + part.milli, 0);
  return (
    <div class="columns level">
      <Card title={t("Status")}>
        <Facts
          list
          items={[
            [t("Health"), <Health key="health" grade={gpu.grade} />],
            [t("Reason"), gpu.reason || "–"],
            gpu.xid != null && ["Xid", gpu.xid],
            [t("Status since"), time(gpu.since_ms)],
            passedMs > 0 && [t("GPU checks last passed"), time(passedMs)],
            !!running && [t("Running check"), running.name],
            [t("Lease"), gpu.leased ? <LeaseLinks ids={holders(gpu)} /> : t("Not leased")],
            !!shared && [t("Share leased"), `${number(shared / 10)} %`],
          ]}
        />
      </Card>
      <Card title={t("Hardware")}>
        <Facts
          list
          items={[
            [t("Model"), details?.product_name ?? gpu.model],
            ["UUID", <code key="uuid">{gpu.uuid ?? gpu.id}</code>],
            [t("GPU memory"), bytes(gpu.memory_mib * 2 ** 20)],
            gpu.numa != null && [t("NUMA node"), gpu.numa],
            gpu.island != null && [t("NVLink group"), gpu.island],
            !!details?.pci_bus_id && [t("PCI address"), details.pci_bus_id],
            !!details?.power_limit_mw && [t("Power limit"), `${number(details.power_limit_mw / 1_000)} W`],
            !!details?.slowdown_c && [t("Throttles at"), `${details.slowdown_c} °C`],
          ]}
        />
      </Card>
    </div>
  );
}

function Details({ first }: { first: GpuView }): JSX.Element {
  const gpu = useGpus(first.node).data?.find(({ id }) => id === first.id) ?? first;
  const reading = useReadings(gpu.node).data?.get(gpu.id);
  return (
    <Page
      title={gpuName(gpu)}
      subtitle={
        <>
          <Health grade={gpu.grade} />
          <span>
            {gpu.model} · <a href={link(`/nodes/${gpu.node}`)}>{gpu.label}</a> · {t("Zone {zone}", { zone: gpu.zone })}
          </span>
        </>
      }
      actions={isOperator() && <HealthActions gpu={gpu} />}
    >
      <Facts items={MEASURES.map((measure) => [t(measure.title), formatReading(measure, reading)])} />
      <GpuFacts gpu={gpu} />
      <History gpu={gpu} />
    </Page>
  );
}

export function Gpu({ id }: { id: string }): JSX.Element {
  // The whole list is needed once, to find the GPU's node; after that only the node's GPUs are followed.
  const all = useQuery(null, () => body(api.GET("/v1/gpus")));
  const gpu = all.data?.gpus.find((gpu) => gpu.id === id || gpu.uuid === id);
  if (gpu) return <Details first={gpu} />;
  return (
    <Page title={t("GPU")}>
      <Loaded query={all}>{() => <Empty>{t("There is no such GPU.")}</Empty>}</Loaded>
    </Page>
  );
}
