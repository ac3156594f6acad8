import type { JSX } from "preact";
import { Log } from "./log";

export function Audit(): JSX.Element {
  return <Log audit />;
}
