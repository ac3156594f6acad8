// The newest lines of a lease's output, with the terminal controls that progress bars and colours need.
import type { Schemas } from "../api/client";

export const LINES_MAX = 2_000;
/** A longer line continues on the next, so that memory stays bounded. */
const LINE_CHARS_MAX = 4_096;
/** How far a nested progress bar may move up. */
const ROWS_MAX = 50;
/** An escape sequence that is unfinished after this many characters is not one. */
const ESCAPE_CHARS_MAX = 512;
const COLOURS = ["", "red", "green", "yellow", "blue", "magenta", "cyan", ""];

// A control sequence, a title or link, an unfinished escape, another escape, text, or one control character.
const TOKENS = new RegExp(
  String.raw`\x1b\[([0-?]*)[ -/]*([@-~])|\x1b\][^\x07\x1b\n]*(?:\x07|\x1b\\)|(\x1b(?:\[[0-?]*[ -/]*|\][^\x07\x1b\n]*\x1b?|[ -/]*)$)` +
    String.raw`|\x1b[ -/]*[0-~]|([^\x00-\x08\x0a-\x1f\x7f]{1,1024})|.`,
  "gsu",
);

export interface LogLine {
  id: number;
  /** Absent for a note from the server. */
  rank?: number;
  spans: { text: string; look: string }[];
  /** Changes with the content. */
  version: number;
}

/** The cursor of one rank in one placement. */
interface Writer {
  epoch: number;
  position: number;
  rows: LogLine[];
  row: number;
  /** The next text replaces the line. */
  atLineStart: boolean;
  colour: string;
  bold: boolean;
  /** The start of an escape sequence that the next chunk completes. */
  pending: string;
}

/** Applies ANSI SGR codes: 0 resets, 1 and 22 switch bold, 30-37 and 90-97 set a colour, and 39 resets it. */
function applySgr(writer: Writer, parameters: string): void {
  const codes = parameters.split(";").map(Number);
  for (let code = codes.shift(); code !== undefined; code = codes.shift()) {
    if (code === 0 || code === 1 || code === 22) writer.bold = code === 1;
    if (code === 0 || code === 38 || code === 39) writer.colour = "";
    if ((code >= 30 && code <= 37) || (code >= 90 && code <= 97)) writer.colour = COLOURS[code % 10] ?? "";
    // 256-colour and RGB codes could be unreadable in one of the themes; skip their arguments.
    if (code === 38 || code === 48) codes.splice(0, codes[0] === 5 ? 2 : 4);
  }
}

export class LogBuffer {
  lines: LogLine[] = [];
  /** Earlier lines were dropped, or never requested. */
  isPartial = false;
  private readonly writers = new Map<number, Writer>();
  private nextId = 0;

  /** The `after` parameter that resumes the stream after the last record added. */
  get after(): string {
    return [...this.writers].map(([rank, { epoch, position }]) => `${rank}:${epoch}:${position}`).join(",");
  }

  /** The highest rank that has written. */
  get lastRank(): number {
    return Math.max(0, ...this.writers.keys());
  }

  add({ rank, epoch, position, text, note }: Schemas["LogLine"]): void {
    if (note) {
      // The server repeats its notes to a reader that reconnects.
      const known = this.lines.some((line) => line.rank === undefined && line.spans[0]?.text === note);
      if (!known) this.append().spans.push({ text: note, look: "" });
    } else {
      let writer = this.writers.get(rank);
      // The first record of a tail is empty, and marks where it starts.
      if (!writer && !text && position) this.isPartial = true;
      if (writer?.epoch !== epoch)
        writer = { epoch, position, rows: [], row: 0, atLineStart: false, colour: "", bold: false, pending: "" };
      this.writers.set(rank, Object.assign(writer, { position }));
      this.write(writer, rank, text);
    }
    if (this.lines.splice(0, this.lines.length - LINES_MAX).length) this.isPartial = true;
  }

  private append(rank?: number): LogLine {
    const line = { id: this.nextId++, rank, spans: [], version: 0 };
    this.lines.push(line);
    return line;
  }

  private current(writer: Writer, rank: number): LogLine {
    const line = writer.rows[writer.row] ?? this.append(rank);
    writer.rows[writer.row] = line;
    // Other ranks may have pushed an unfinished line out.
    if (line.id < (this.lines[0]?.id ?? 0)) this.lines.push(Object.assign(line, { id: this.nextId++ }));
    line.version++;
    return line;
  }

  private write(writer: Writer, rank: number, chunk: string): void {
    const input = writer.pending + chunk;
    writer.pending = "";
    // CSI commands: G moves to a column, m sets the style, A moves up, and K erases the line.
    for (const [token, parameters = "", command, unfinished, text] of input.matchAll(TOKENS)) {
      if (text) this.print(writer, rank, text);
      else if (unfinished) writer.pending = unfinished.length < ESCAPE_CHARS_MAX ? unfinished : "";
      else if (token === "\n") this.lineFeed(writer, rank);
      else if (token === "\r" || (command === "G" && Number(parameters) <= 1)) writer.atLineStart = true;
      else if (token === "\b") this.backspace(writer, rank);
      else if (command === "m") applySgr(writer, parameters);
      else if (command === "A") writer.row = Math.max(0, writer.row - (Number(parameters) || 1));
      else if (command === "K" && (writer.atLineStart || parameters === "2")) this.current(writer, rank).spans = [];
    }
  }

  private print(writer: Writer, rank: number, text: string): void {
    const existing = writer.atLineStart ? [] : (writer.rows[writer.row]?.spans ?? []);
    if (existing.reduce((sum, span) => sum + span.text.length, text.length) > LINE_CHARS_MAX)
      this.lineFeed(writer, rank);
    const [line, look] = [this.current(writer, rank), `${writer.colour}${writer.bold ? " bold" : ""}`];
    if (writer.atLineStart) line.spans = [];
    writer.atLineStart = false;
    const last = line.spans.at(-1);
    if (last?.look === look) last.text += text;
    else line.spans.push({ text, look });
  }

  private backspace(writer: Writer, rank: number): void {
    const last = this.current(writer, rank).spans.findLast(({ text }) => text);
    if (last) last.text = last.text.slice(0, -1);
  }

  private lineFeed(writer: Writer, rank: number): void {
    this.current(writer, rank);
    writer.atLineStart = true;
    if (writer.row < ROWS_MAX) writer.row++;
    else writer.rows.shift();
  }
}
