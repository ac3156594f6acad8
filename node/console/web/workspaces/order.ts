// Turns the fields of a workspace's start into its request, and quotes that.
import { api, body, type Schemas } from "../api/client";
import { type Query, useQuery } from "../api/query";
import { GPUS_MAX, type LeaseRequest, PLANS } from "../leases/order";
import { parseCount, parseDuration } from "../leases/parse";
import { pinned } from "../leases/quote";
import { useDebounced } from "../leases/settled";
import type { View } from "./status";

/** Extra choices among the GPU models. Model names have no colon, so these cannot collide. */
export const [SAME, NO_GPU] = [":same", ":none"];
/** The server's default, which it shortens to fit before a reservation. */
export const DEFAULT_DURATION = "7d";
const REFRESH_MS = 5_000;

/** As typed. */
export interface StartDraft {
  model: string;
  count: string;
  duration: string;
  /** Absent to repeat the last start's plan, and empty to have none. */
  plan?: string;
}

type Start = Partial<Pick<LeaseRequest, "duration_ms" | "devices" | "models">> & { plan?: Schemas["Plan"] | null };

export interface Quoted {
  draft: StartDraft;
  order: LeaseRequest;
  quote: Schemas["Quote"];
}

export function readStart({ model, count, duration, plan: chosen }: StartDraft): Start {
  const duration_ms = duration.trim() ? parseDuration(duration) : undefined;
  if (model === NO_GPU) return { duration_ms, devices: 0 };
  const plan = chosen === undefined ? {} : { plan: PLANS.find((plan) => plan === chosen) ?? null };
  if (model === SAME) return { duration_ms, ...plan };
  return { duration_ms, ...plan, devices: parseCount(count, GPUS_MAX), models: [model] };
}

/** The request to quote: a start, and the priced fields that it inherits, as in `WorkspaceStart::merged`. */
function quoteRequest({ plan, ...start }: Start, tenant?: string, last?: View["request"]): LeaseRequest {
  const inherits = (name: string): boolean =>
    /^(cap_micros|grace_ms)$/.test(name) ||
    (start.devices !== 0 && plan === undefined && /^(plan|spot_ceiling_micros)$/.test(name)) ||
    (start.devices === undefined && /device|^(models|share_milli|compute_capability_min)$/.test(name));
  const inherited = Object.fromEntries(Object.entries(last ?? {}).filter(([name]) => inherits(name)));
  return {
    devices: 0,
    ...inherited,
    ...start,
    ...(plan && { plan }),
    duration_ms: start.duration_ms ?? parseDuration(DEFAULT_DURATION),
    tenant,
    kind: "session",
    single_node: true,
    command: ["sh"],
  };
}

export function useStartQuote(typed: StartDraft, tenant?: string, last?: View["request"]): Query<Quoted> {
  const draft = useDebounced(typed);
  const load = async (): Promise<Quoted> => {
    const order = quoteRequest(readStart(draft), tenant, last);
    return { draft, order, quote: await body(api.POST("/v1/quotes", { body: order })) };
  };
  return useQuery([draft, tenant], load, { keep: true, everyMs: REFRESH_MS });
}

/** The reservation for a start to name, if the quote is that of `draft`. */
export function quotedReservation(draft: StartDraft, quoted?: Quoted): string | undefined {
  return JSON.stringify(quoted?.draft) === JSON.stringify(draft) ? pinned(quoted?.quote) : undefined;
}
