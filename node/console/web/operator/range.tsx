// The time range of a page's charts, which is stored in the URL.
import type { JSX } from "preact";
import { duration } from "../format";
import { parseDuration } from "../leases/parse";
import { parameter, setParameters } from "../location";
import { t } from "../text";
import { Switch } from "./parts";

/** Nodes keep a day of GPU readings. */
export const READING_RANGES = ["15m", "1h", "6h", "24h"];

/** Returns the chosen range in milliseconds, and its control. */
export function timeRange(ranges: string[], fallback: string): [number, JSX.Element] {
  const value = ranges.find((range) => range === parameter("range")) ?? fallback;
  const choices = ranges.map((range): [string, string] => [range, duration(parseDuration(range))]);
  const control = (
    <Switch label={t("Time range")} choices={choices} value={value} choose={(range) => setParameters({ range })} />
  );
  return [parseDuration(value), control];
}
