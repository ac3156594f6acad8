// Charts of a lease's GPU utilization, memory, power and temperature.
import type { JSX } from "preact";
import { ApiError, api, body, type Schemas } from "../api/client";
import { useQuery } from "../api/query";
import { READING_RANGES, timeRange } from "../operator/range";
import { t } from "../text";
import { Chart } from "../ui/chart";
import { Card } from "../ui/layout";
import { Empty, Loaded } from "../ui/states";
import type { LeaseView } from "./status";

const REFRESH_MS = 5_000;

const MEASURES = [
  { title: "Utilization", unit: "%", field: "utilisation_permille", divisor: 10, max: 100 },
  { title: "GPU memory", unit: "GiB", field: "memory_used_mib", divisor: 1_024, max: undefined },
  { title: "Power", unit: "W", field: "power_mw", divisor: 1_000, max: undefined },
  { title: "Temperature", unit: "°C", field: "temperature_c", divisor: 1, max: undefined },
] as const;

function Measures({ set: { times_ms, series, total } }: { set: Schemas["SeriesSet"] }): JSX.Element {
  if (!series.some((gpu) => MEASURES.some(({ field }) => gpu[field].some((value) => value !== null))))
    return <Empty>{t("No readings from these GPUs.")}</Empty>;
  return (
    <>
      <div class="lease-charts">
        {MEASURES.map(({ title, unit, field, divisor, max }) => (
          <Chart
            key={field}
            title={t(title)}
            unit={unit}
            max={max}
            times={times_ms}
            series={series.map((gpu) => ({
              label: gpu.label,
              values: gpu[field].map((value) => (value === null ? null : value / divisor)),
            }))}
          />
        ))}
      </div>
      {total > series.length && (
        <p class="muted">{t("Showing {count} of {total} GPUs.", { count: series.length, total })}</p>
      )}
    </>
  );
}

export function Charts({ lease: { id, epoch, status, since_ms, as_of_ms } }: { lease: LeaseView }): JSX.Element {
  const [rangeMs, range] = timeRange(READING_RANGES, "24h");
  const until = status === "ended" ? since_ms : as_of_ms || Date.now();
  const load = (): Promise<Schemas["SeriesSet"]> =>
    body(
      api.GET("/v1/leases/{lease}/series", { params: { path: { lease: id }, query: { since_ms: until - rangeMs } } }),
    );
  const query = useQuery([id, epoch, rangeMs], load, {
    keep: true,
    everyMs: status === "ended" ? undefined : REFRESH_MS,
  });
  return (
    <Card title={t("GPU activity")} actions={range}>
      {query.error instanceof ApiError && [404, 410].includes(query.error.status) ? (
        <Empty>{t("No readings from these GPUs.")}</Empty>
      ) : (
        <Loaded query={query}>{(set) => <Measures set={set} />}</Loaded>
      )}
    </Card>
  );
}
