// Live queries for nodes, GPUs and their readings, and the states derived from them.
import { ApiError, api, body, type Schemas } from "../api/client";
import type { LiveEvent } from "../api/live";
import { type Query, topics, useQuery } from "../api/query";
import { isOperator } from "../session";

export type NodeView = Schemas["NodeView"];
export type GpuView = Schemas["GpuView"];
export type Reading = Schemas["GpuReading"];
export type Drain = Schemas["DrainView"];

/** How often figures that change without an event are loaded. */
export const POLL_MS = 2_000;

export function eventName(event: { type: string }): string {
  return event.type.replace(/^holdfast\./, "");
}

function changesNodes(event: LiveEvent): boolean {
  return event.topic === "node" || eventName(event) === "voters-changed";
}

/** The GPU list is large, so of a lease's events only those that take or free GPUs reload it. */
function changesGpus(event: LiveEvent): boolean {
  const moves = ["placement-committed", "placement-abandoned", "allocation-ended", "lease-ended"];
  return event.topic === "node" || moves.includes(eventName(event));
}

export function useNodes(): Query<NodeView[]> {
  return useQuery(null, async () => (await body(api.GET("/v1/nodes"))).nodes, { on: changesNodes });
}

/** All GPUs or one node's, in the order of `nvidia-smi` where that is known. */
export function useGpus(node?: string): Query<GpuView[]> {
  const load = async (): Promise<GpuView[]> => {
    const { gpus } = await body(api.GET("/v1/gpus", { params: { query: { node } } }));
    return gpus.sort((a, b) => (a.details?.index ?? 0) - (b.details?.index ?? 0));
  };
  return useQuery(node ?? null, load, { on: changesGpus });
}

/** The latest readings by GPU ID. */
export function useReadings(node?: string): Query<Map<string, Reading>> {
  const load = async (): Promise<Map<string, Reading>> => {
    const { readings } = await body(api.GET("/v1/telemetry", { params: { query: { node } } }));
    return new Map(readings.map((reading) => [reading.gpu, reading]));
  };
  return useQuery(node ?? null, load, { everyMs: POLL_MS });
}

/** The drains by node ID. Only a cordoned node can have one, and only operators may read it. */
export function useDrains(nodes: NodeView[], on = topics("node")): Query<Map<string, Drain>> {
  const ids = isOperator() ? nodes.filter(isCordoned).map(({ id }) => id) : [];
  const one = (node: string): Promise<Drain[]> =>
    body(api.GET("/v1/nodes/{node}/drain", { params: { path: { node } } })).then(
      (drain) => [drain],
      (error: unknown) => (error instanceof ApiError && error.code === "not-drained" ? [] : Promise.reject(error)),
    );
  const load = async (): Promise<Map<string, Drain>> =>
    new Map((await Promise.all(ids.map(one))).flat().map((drain) => [drain.node, drain]));
  return useQuery(ids, load, { on, keep: true });
}

/** A cordon without a reason is the empty string. */
export function isCordoned(node: NodeView): boolean {
  return typeof node.cordoned === "string" && node.status !== "removed";
}

export function isDown(node: NodeView): boolean {
  return node.status === "unreachable" || node.status === "lost";
}

/** The leases on a GPU: one, or several that share it. */
export function holders(gpu: GpuView): string[] {
  return [...new Set([gpu.lease, ...(gpu.parts ?? []).map((part) => part.lease)])].filter((id) => id != null);
}

/** Simulated GPUs have no index, and MIG instances share their parent's. */
export function gpuName({ id, details }: GpuView): string {
  return details?.index == null || details.mig_parent ? id.slice(0, 12) : `GPU ${details.index}`;
}
