import type { JSX } from "preact";
import { Log } from "./log";

export function Events(): JSX.Element {
  return <Log />;
}
