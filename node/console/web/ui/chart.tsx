// A time series chart that follows the theme and its container's width.
import type { JSX } from "preact";
import { useEffect, useRef } from "preact/hooks";
import uPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import { number } from "../format";
import { language, theme } from "../preferences";
import { t } from "../text";
import { Empty } from "./states";

const HEIGHT = 170;
const COLOURS = 8;
const DOTS_MAX = 30;
const DAY_MS = 86_400_000;

interface ChartProps {
  title: string;
  unit: string;
  /** Unix milliseconds, ascending. */
  times: number[];
  /** A `null` value is a gap. */
  series: { label: string; values: (number | null)[] }[];
  /** The top of the axis, such as 100 for percentages. */
  max?: number;
}

/** Few values get a dot each, because a single one draws no line. */
function isSparse(plot: uPlot, series: number): boolean {
  return [...(plot.data[series] ?? [])].filter((value) => value !== null).length <= DOTS_MAX;
}

function options(labels: string[], unit: string, max: number | undefined, locale: string): uPlot.Options {
  const colour = (name: string): string => getComputedStyle(document.body).getPropertyValue(name);
  const line = { stroke: colour("--line"), width: 1 };
  const axis = { stroke: colour("--muted"), grid: line, ticks: line };
  const clock = (ms: number, seconds: boolean): string =>
    new Date(ms).toLocaleTimeString(locale, { timeStyle: seconds ? "medium" : "short", hourCycle: "h23" });
  const day = (ms: number): string => new Date(ms).toLocaleDateString(locale, { month: "short", day: "numeric" });
  const tick = (ms: number, step: number): string =>
    step >= DAY_MS || new Date(ms).setHours(0, 0, 0, 0) === ms ? day(ms) : clock(ms, step < 60_000);
  const value = (_: uPlot, at: number | null): string =>
    at === null ? "–" : `${number(at, { maximumFractionDigits: 1 })} ${unit}`;
  return {
    width: 300,
    height: HEIGHT,
    ms: 1,
    scales: {
      y: { range: (_, __, top) => [0, max ?? (top || 1) * 1.1] },
    },
    axes: [{ ...axis, space: 80, size: 30, values: (_, at, __, ___, step) => at.map((ms) => tick(ms, step)) }, axis],
    series: [
      { label: t("Time"), value: (_, ms) => (ms === null ? "–" : `${day(ms)} ${clock(ms, true)}`) },
      ...labels.map((label, index) => ({
        label,
        value,
        width: 2,
        points: { show: isSparse },
        stroke: colour(`--series-${index % COLOURS}`),
      })),
    ],
  };
}

export function Chart({ title, unit, times, series, max }: ChartProps): JSX.Element {
  const [box, plot] = [useRef<HTMLDivElement>(null), useRef<uPlot | undefined>(undefined)];
  const hasData = series.some(({ values }) => values.some((value) => value !== null));
  const optionsKey = JSON.stringify([
    series.map(({ label }) => label),
    unit,
    max,
    language.value,
    theme.value,
    hasData,
  ]);
  useEffect(() => {
    const element = box.current;
    if (!element) return;
    const [labels, unit, max, locale] = JSON.parse(optionsKey);
    const chart = new uPlot(options(labels, unit, max ?? undefined, locale), undefined, element);
    const resize = new ResizeObserver(() => chart.setSize({ width: element.clientWidth, height: HEIGHT }));
    resize.observe(element);
    plot.current = chart;
    return () => {
      resize.disconnect();
      chart.destroy();
      plot.current = undefined;
    };
  }, [optionsKey, box, plot]);
  useEffect(() => plot.current?.setData([times, ...series.map(({ values }) => values)]));
  return (
    <figure class="chart">
      <figcaption>
        {title} <span class="muted">{unit}</span>
      </figcaption>
      {hasData ? <div ref={box} /> : <Empty>{t("No data yet")}</Empty>}
    </figure>
  );
}
