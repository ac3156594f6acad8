// Goodput: allocated GPU time, split into productive time and each kind of overhead.
import type { JSX } from "preact";
import type { Schemas } from "../api/client";
import { number, share } from "../format";
import { type Text, t } from "../text";
import { Card } from "./layout";
import { Table } from "./table";

const PARTS: [keyof Schemas["Goodput"], Text][] = [
  ["productive_gpu_ms", "Productive"],
  ["startup_gpu_ms", "Start-up"],
  ["failover_gpu_ms", "Failover"],
  ["recomputation_gpu_ms", "Recomputation"],
  ["stall_gpu_ms", "Stall"],
];

const hours = (ms: number): string => number(ms / 3_600_000, { minimumFractionDigits: 2, maximumFractionDigits: 2 });

export function Goodput({ goodput }: { goodput: Schemas["Goodput"] }): JSX.Element {
  return (
    <Card title={t("Goodput")}>
      <Table
        label={t("Goodput")}
        rows={PARTS}
        rowKey={([key]) => key}
        empty=""
        columns={[
          { title: t("Allocated time"), cell: ([, text]) => t(text) },
          { title: t("GPU hours"), cell: ([key]) => hours(goodput[key]), numeric: true },
          { title: t("Share"), cell: ([key]) => share(goodput[key], goodput.held_gpu_ms), numeric: true },
        ]}
      />
    </Card>
  );
}
