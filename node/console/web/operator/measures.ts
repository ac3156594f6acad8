// What a GPU reports, in the units that people read.
import { number } from "../format";
import type { Text } from "../text";
import type { Reading } from "./inventory";

export interface Measure {
  title: Text;
  unit: string;
  field: "utilisation_permille" | "temperature_c" | "power_mw" | "memory_used_mib";
  /** How many of the API's units make one `unit`. */
  scale: number;
}

export const UTILIZATION: Measure = { title: "Utilization", unit: "%", field: "utilisation_permille", scale: 10 };
export const TEMPERATURE: Measure = { title: "Temperature", unit: "°C", field: "temperature_c", scale: 1 };
export const POWER: Measure = { title: "Power", unit: "W", field: "power_mw", scale: 1_000 };
export const MEMORY: Measure = { title: "Memory used", unit: "GiB", field: "memory_used_mib", scale: 1_024 };
export const MEASURES = [UTILIZATION, TEMPERATURE, POWER, MEMORY];

export function measured({ field, scale }: Measure, reading: Reading | undefined): number | undefined {
  const raw = reading?.[field];
  return raw == null ? undefined : raw / scale;
}

export function formatReading(measure: Measure, reading: Reading | undefined): string {
  const value = measured(measure, reading);
  return value === undefined ? "–" : `${number(Math.round(value))} ${measure.unit}`;
}
