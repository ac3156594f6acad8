// Uploads files into a running workspace, or as a new snapshot of a stopped workspace or a volume.
import type { JSX } from "preact";
import { useRef, useState } from "preact/hooks";
import { ApiError, pause } from "../api/client";
import type { Values } from "../billing/inputs";
import { size } from "../format";
import { t } from "../text";
import { DialogButton, Field, PLAIN } from "../ui/form";
import type { Props, View } from "./status";
import { tar } from "./tar";

/** The first byte of a binary message is its stream number. */
const STDIN = 0;
/** The server accepts messages of up to 1 MiB. */
const MESSAGE_BYTES = 512 * 1_024;
/** A WebSocket has no backpressure, so its buffer is polled. */
const [BUFFERED_MAX, POLL_MS] = [16 * MESSAGE_BYTES, 20];

function connect({ state, last_lease, kind, name, tenant }: View, bytes: number): WebSocket {
  const stored = `${kind}s/${encodeURIComponent(name)}/import?${new URLSearchParams({ tenant, bytes: `${bytes}` })}`;
  const path = state === "running" ? `leases/${last_lease}/connect` : stored;
  return new WebSocket(`${location.origin.replace(/^http/, "ws")}/v1/${path}`);
}

/** Resolves once the server has stored everything. */
function outcome(socket: WebSocket): Promise<void> {
  return new Promise((resolve, reject) => {
    socket.onclose = () =>
      reject(new Error(t("The upload was interrupted. Check the balance and quota, and try again.")));
    socket.onmessage = ({ data }) => {
      if (typeof data !== "string") return;
      const { exit, error } = JSON.parse(data);
      if (exit === 0) resolve();
      else reject(new ApiError(500, "upload-failed", error ?? data));
    };
  });
}

async function stream(socket: WebSocket, archive: Blob, progress: (share: number) => void): Promise<void> {
  const isOpen = (): boolean => socket.readyState === WebSocket.OPEN;
  for (let at = 0; at < archive.size && isOpen(); at += MESSAGE_BYTES) {
    socket.send(await new Blob([Uint8Array.of(STDIN), archive.slice(at, at + MESSAGE_BYTES)]).arrayBuffer());
    while (isOpen() && socket.bufferedAmount > BUFFERED_MAX) await pause(POLL_MS);
    progress(Math.max(0, at - socket.bufferedAmount) / archive.size);
  }
}

export function Upload({ workspace, done, look }: Props & { look?: string }): JSX.Element {
  const [files, directory] = [useRef<HTMLInputElement>(null), useRef<HTMLInputElement>(null)];
  const [socketRef, [share, setShare]] = [useRef<WebSocket | undefined>(undefined), useState<number>()];
  const { name, state, kind } = workspace;
  const submit = async (value: Values): Promise<JSX.Element> => {
    const chosen = [...(files.current?.files ?? []), ...(directory.current?.files ?? [])];
    if (!chosen.length) throw new Error(t("Choose files or a directory."));
    if (!["running", "stopped", "available", "in-use"].includes(state))
      throw new Error(t("Wait until it is running or stopped."));
    if (state === "in-use" && workspace.lease && workspace.lease.status !== "ended")
      throw new Error(t("A workload is using it. Stop that first."));
    const bytes = chosen.reduce((sum, file) => sum + file.size, 0);
    const socket = connect(workspace, bytes);
    socketRef.current = socket;
    const send = async (): Promise<void> => {
      await new Promise((resolve) => socket.addEventListener("open", resolve));
      socket.send(JSON.stringify({ put: `${value("path").trim() || "."}/` }));
      await stream(socket, tar(chosen), setShare);
      // An empty stdin message ends a copy into a running workspace, and `exit` commits an import.
      socket.send(state === "running" ? Uint8Array.of(STDIN) : JSON.stringify({ exit: 0 }));
    };
    await Promise.all([outcome(socket), send()]).finally(() => {
      socket.close();
      setShare(undefined);
    });
    done();
    return <p role="status">{t("Files uploaded: {count} ({size}).", { count: chosen.length, size: size(bytes) })}</p>;
  };
  const title = t("Upload to {name}", { name });
  return (
    <DialogButton
      label={t("Upload")}
      title={title}
      look={look}
      submit={submit}
      closed={() => socketRef.current?.close()}
    >
      <Field label={t("Files")}>
        <input type="file" multiple ref={files} />
      </Field>
      <Field label={t("Or a whole directory")}>
        <input type="file" {...{ webkitdirectory: true }} ref={directory} />
      </Field>
      <Field label={t("Target directory")} hint={t("Optional. Files with the same names are replaced.")}>
        <input name="path" placeholder={kind === "volume" ? "/" : "/workspace"} {...PLAIN} />
      </Field>
      {share !== undefined && <progress class="leased-share" value={share} aria-label={title} />}
    </DialogButton>
  );
}
