// Zones, nodes and GPUs, coloured by a measure or by health.
import { type Signal, useSignal } from "@preact/signals";
import type { JSX } from "preact";
import { useEffect, useId, useRef } from "preact/hooks";
import { number } from "../format";
import { link, parameter, setParameters } from "../location";
import { t, word } from "../text";
import { Card, Facts } from "../ui/layout";
import { type Drain, type GpuView, gpuName, holders, isDown, type NodeView, type Reading } from "./inventory";
import { formatReading, MEASURES, type Measure, measured, POWER, TEMPERATURE, UTILIZATION } from "./measures";
import { HEALTH_TONES, Health, NodeState, Switch } from "./parts";
import { useRovingTabIndex } from "./roving";
import "./heat-map.css";

/** Up to this many GPUs, cells are large and name their lease. */
const LARGE_CELL_GPUS_MAX = 96;
/** The top of the power scale for a GPU that reports no limit: an H100's. */
const DEFAULT_LIMIT_MW = 700_000;
const COLOURINGS: Record<string, Measure> = { utilisation: UTILIZATION, temperature: TEMPERATURE, power: POWER };
const SIGNS: Record<string, string> = { good: "✓", warn: "!", bad: "✕" };

export interface Inventory {
  nodes: NodeView[];
  gpus: GpuView[];
  readings: Map<string, Reading>;
  drains?: Map<string, Drain>;
}

/** A measure, and the values at which its second to fifth colours begin. */
interface Scale {
  measure: Measure;
  bounds: number[];
}

function scaleOf(measure: Measure, gpus: GpuView[]): Scale {
  if (measure === UTILIZATION) return { measure, bounds: [20, 40, 60, 80] };
  if (measure === TEMPERATURE) return { measure, bounds: [45, 60, 70, 80] };
  const top = gpus.reduce((top, gpu) => Math.max(top, gpu.details?.power_limit_mw ?? DEFAULT_LIMIT_MW), 0);
  return { measure, bounds: [1, 2, 3, 4].map((fifths) => Math.round((top * fifths) / 5 / POWER.scale)) };
}

function leaseText(gpu: GpuView): string {
  return holders(gpu).join(", ") || t("Not leased");
}

interface CellProps {
  gpu: GpuView;
  reading?: Reading;
  scale?: Scale;
  large: boolean;
  down: boolean;
}

function Cell({ gpu, reading, scale, large, down }: CellProps): JSX.Element {
  const tone = HEALTH_TONES[gpu.grade];
  const value = scale && measured(scale.measure, reading);
  const level =
    value === undefined ? "unread" : `level-${scale?.bounds.filter((at) => Math.round(value) >= at).length}`;
  // An unreachable node cannot report a fault, so its last "healthy" is stale.
  const showsHealth = !scale && !(down && tone === "good");
  const text = showsHealth ? word(gpu.grade) : scale ? formatReading(scale.measure, reading) : "–";
  const brief = showsHealth ? SIGNS[tone] : value === undefined ? "–" : Math.round(value);
  const name = [`${gpu.label} ${gpuName(gpu)}`, `${text} ${leaseText(gpu)}`, scale && word(gpu.grade)].filter(Boolean);
  return (
    <td>
      <a
        href={link(`/gpus/${gpu.id}`)}
        class={`heat ${showsHealth ? "graded" : level} ${tone} ${gpu.leased ? "leased" : "unleased"}`}
        tabIndex={-1}
        data-gpu={gpu.id}
        aria-label={name.join(", ")}
      >
        {large ? `${text} ` : brief}
        {large && <small>{leaseText(gpu)}</small>}
      </a>
    </td>
  );
}

function Legend({ scale }: { scale?: Scale }): JSX.Element {
  const key = (look: string, label: string, sign = ""): JSX.Element => (
    <li key={label}>
      <span class={`heat ${look}`} aria-hidden="true">
        {sign}
      </span>
      {label}
    </li>
  );
  const grades = (tone: string): string =>
    Object.entries(HEALTH_TONES)
      .flatMap(([grade, its]) => (its === tone ? [word(grade)] : []))
      .join(", ");
  const ranges = scale && [0, ...scale.bounds].map((from, level) => [from, scale.bounds[level]] as const);
  return (
    <div class="row spread heat-legend">
      <ul aria-label={t("Colours")}>
        {ranges?.map(([from, to], level) => {
          const range = to === undefined ? `≥ ${from}` : level ? `${from}–${to - 1}` : `< ${to}`;
          return key(`level-${level}`, `${range} ${scale?.measure.unit}`);
        }) ?? Object.entries(SIGNS).map(([tone, sign]) => key(`graded ${tone}`, grades(tone), sign))}
      </ul>
      <ul aria-label={t("Marks")}>
        {key("level-0 leased", t("Leased"))}
        {key("level-0 unleased", t("Not leased"))}
        {scale && key("level-0 bad", t("Unhealthy"))}
        {key("unread", t("No reading"))}
      </ul>
    </div>
  );
}

/** The values of the cell that has the pointer or the focus. Only this renders again when they move. */
function Tooltip({ cell, gpus, readings }: Inventory & { cell: Signal<HTMLElement | null> }): JSX.Element | null {
  useEffect(() => {
    const dismiss = (event: KeyboardEvent): void => {
      if (event.key === "Escape") cell.value = null;
    };
    addEventListener("keydown", dismiss);
    return () => removeEventListener("keydown", dismiss);
  }, [cell]);
  const element = cell.value;
  const gpu = gpus.find(({ id }) => id === element?.dataset.gpu);
  const frame = element?.closest(".heat-frame")?.getBoundingClientRect();
  if (!element || !gpu || !frame) return null;
  const box = element.getBoundingClientRect();
  const place = { "--x": `${box.left + box.width / 2 - frame.left}px`, top: `${box.top - frame.top}px` };
  const above = box.top > innerHeight / 2;
  return (
    <div
      role="tooltip"
      class={`heat-tip ${above ? "above" : ""}`}
      style={above ? place : { ...place, top: `${box.bottom - frame.top}px` }}
    >
      <div class="row spread">
        <strong>
          {gpu.label} · {gpuName(gpu)}
        </strong>
        <Health grade={gpu.grade} />
      </div>
      {gpu.grade !== "healthy" && <p>{gpu.reason}</p>}
      <Facts
        list
        items={[
          [t("Model"), gpu.model],
          [t("Lease"), leaseText(gpu)],
          ...MEASURES.map((measure): [string, string] => [
            t(measure.title),
            formatReading(measure, readings.get(gpu.id)),
          ]),
        ]}
      />
    </div>
  );
}

function grouped<T>(items: T[], key: (item: T) => string): Map<string, T[]> {
  const groups = new Map<string, T[]>();
  for (const item of items) groups.get(key(item))?.push(item) ?? groups.set(key(item), [item]);
  return groups;
}

const naturalCompare = new Intl.Collator("en", { numeric: true }).compare;

function Zones({ nodes, gpus, readings, drains, scale }: Inventory & { scale?: Scale }): JSX.Element {
  const large = gpus.length <= LARGE_CELL_GPUS_MAX;
  const byNode = grouped(gpus, (gpu) => gpu.node);
  const sorted = nodes.toSorted((a, b) => naturalCompare(a.zone, b.zone) || naturalCompare(a.label, b.label));
  const row = (node: NodeView): JSX.Element => {
    const own = byNode.get(node.id) ?? [];
    const models = [...grouped(own, (gpu) => gpu.model)].map(([model, all]) => `${all.length} × ${model}`);
    return (
      <tr key={node.id} class={isDown(node) ? "down" : ""}>
        <th scope="row">
          <a href={link(`/nodes/${node.id}`)} tabIndex={-1}>
            {node.label}
          </a>
          <span class="muted">{models.join(", ") || t("No GPUs")}</span>
          <NodeState node={node} drain={drains?.get(node.id)} quiet />
        </th>
        {own.map((gpu) => (
          <Cell key={gpu.id} gpu={gpu} reading={readings.get(gpu.id)} scale={scale} large={large} down={isDown(node)} />
        ))}
      </tr>
    );
  };
  return (
    <>
      {[...grouped(sorted, (node) => node.zone)].map(([zone, members]) => {
        const own = members.flatMap((node) => byNode.get(node.id) ?? []);
        const counts = { leased: number(own.filter((gpu) => gpu.leased).length), total: number(own.length) };
        return (
          <tbody key={zone} style={{ "--nodes": members.length }}>
            <tr class="zone">
              <th scope="rowgroup">
                {t("Zone {zone}", { zone })} <span class="muted">{t("{leased} of {total} leased", counts)}</span>
              </th>
            </tr>
            {members.map(row)}
          </tbody>
        );
      })}
    </>
  );
}

export function HeatMap(inventory: Inventory): JSX.Element {
  const choices: [string, string][] = [
    ...Object.entries(COLOURINGS).map(([name, { title }]): [string, string] => [name, t(title)]),
    ["health", t("Health")],
  ];
  const by = choices.find(([name]) => name === parameter("by"))?.[0] ?? "utilisation";
  const measure = COLOURINGS[by];
  const scale = measure && scaleOf(measure, inventory.gpus);
  const [table, hint, cell] = [useRef<HTMLTableElement>(null), useId(), useSignal<HTMLElement | null>(null)];
  useRovingTabIndex(table);
  const point = ({ target }: { target: EventTarget | null }): void => {
    cell.value = target instanceof Element ? target.closest<HTMLElement>("[data-gpu]") : null;
  };
  const leave = (): void => {
    cell.value = null;
  };
  return (
    <Card
      title={t("GPUs by zone and node")}
      actions={<Switch label={t("Colour by")} choices={choices} value={by} choose={(by) => setParameters({ by })} />}
    >
      <div class={`heat-frame stack by-${by}`}>
        <Legend scale={scale} />
        <table
          ref={table}
          // biome-ignore lint/a11y/noNoninteractiveElementToInteractiveRole: ARIA's pattern for a table with one tab stop
          role="grid"
          class={`heat-map ${inventory.gpus.length <= LARGE_CELL_GPUS_MAX ? "roomy" : "dense"}`}
          aria-label={t("Heat map")}
          aria-describedby={hint}
          onPointerMove={point}
          onPointerLeave={() => point({ target: document.activeElement })}
          onFocusIn={point}
          onFocusOut={leave}
        >
          <Zones {...inventory} scale={scale} />
        </table>
        <p id={hint} class="muted heat-hint">
          {t("Arrow keys move between GPUs and nodes; Enter opens one.")}
        </p>
        <Tooltip {...inventory} cell={cell} />
      </div>
    </Card>
  );
}
