// A shell in a lease, shown by xterm.js. Only a dynamic import may load this module, because it is large.
import { FitAddon } from "@xterm/addon-fit";
import { Terminal } from "@xterm/xterm";
import "@xterm/xterm/css/xterm.css";

const SHELL = ["sh", "-c", "command -v bash >/dev/null && exec bash || exec sh"];
/** The first byte of a binary message is its stream number. */
const STDIN = 0;
/** The server accepts messages of up to 1 MiB. */
const MESSAGE_BYTES = 64 * 1_024;

/** The server's last message; empty if the connection broke. */
export interface ExitStatus {
  exit?: number;
  error?: string;
}

/**
 * Adapts the elements that xterm.js creates to the content security policy, and returns a function that undoes it.
 * Its `documentOverride` option does not reach the style element of the scroll bar.
 */
function allowStyles(): () => void {
  const nonce = document.querySelector<HTMLElement>("script[nonce]")?.nonce ?? "";
  const create = (tag: string): HTMLElement => {
    const element = Document.prototype.createElement.call(document, tag);
    if (tag === "style") element.nonce = nonce;
    // 24-bit colours are set as attributes, which the policy blocks.
    if (tag === "span")
      element.setAttribute = (name, value) => {
        if (name === "style") element.style.cssText = value;
        else Element.prototype.setAttribute.call(element, name, value);
      };
    return element;
  };
  Object.assign(document, { createElement: create });
  return () => Reflect.deleteProperty(document, "createElement");
}

function connect(terminal: Terminal, path: string, ended: (exitStatus: ExitStatus) => void): WebSocket {
  const socket = new WebSocket(`${location.origin.replace(/^http/, "ws")}${path}`);
  socket.binaryType = "arraybuffer";
  const size = (): object => ({ rows: terminal.rows, columns: terminal.cols });
  const queued: (string | Uint8Array<ArrayBuffer>)[] = [];
  const send = (message: string | Uint8Array<ArrayBuffer>): void => {
    if (socket.readyState === WebSocket.CONNECTING) queued.push(message);
    else if (socket.readyState === WebSocket.OPEN) socket.send(message);
  };
  const sendInput = (data: Uint8Array<ArrayBuffer>): void => {
    for (let at = 0; at < data.length; at += MESSAGE_BYTES)
      send(Uint8Array.of(STDIN, ...data.subarray(at, at + MESSAGE_BYTES)));
  };
  send(JSON.stringify({ exec: { command: SHELL, terminal: ["xterm-256color", size()] } }));
  terminal.onData((text) => sendInput(new TextEncoder().encode(text)));
  terminal.onBinary((text) => sendInput(Uint8Array.from(text, (byte) => byte.charCodeAt(0))));
  terminal.onResize(() => send(JSON.stringify({ resize: size() })));
  let exitStatus: ExitStatus = {};
  socket.onopen = () => queued.splice(0).forEach(send);
  socket.onclose = () => ended(exitStatus);
  socket.onmessage = ({ data }: MessageEvent<string | ArrayBuffer>) => {
    if (typeof data !== "string") return terminal.write(new Uint8Array(data, 1));
    exitStatus = JSON.parse(data);
    socket.close();
  };
  return socket;
}

/** Opens a terminal in `box`, and returns a function that closes it. */
export function openTerminal(box: HTMLElement, path: string, ended: (exitStatus: ExitStatus) => void): () => void {
  const [restore, { fontFamily, backgroundColor }] = [allowStyles(), getComputedStyle(box)];
  const [terminal, fit] = [
    new Terminal({ fontFamily, fontSize: 13, minimumContrastRatio: 4.5, theme: { background: backgroundColor } }),
    new FitAddon(),
  ];
  terminal.loadAddon(fit);
  // Shift+Tab keeps its meaning, so that the keyboard can leave.
  terminal.attachCustomKeyEventHandler(({ key, shiftKey }) => !(key === "Tab" && shiftKey));
  terminal.open(box);
  fit.fit();
  terminal.focus();
  // In a hidden tab it has no width, and keeps its size.
  const [socket, resize] = [connect(terminal, path, ended), new ResizeObserver(() => box.clientWidth && fit.fit())];
  resize.observe(box);
  return () => {
    socket.onclose = null;
    socket.close();
    resize.disconnect();
    terminal.dispose();
    restore();
  };
}
