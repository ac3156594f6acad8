// The gallery's pictures, on a 160 × 72 grid. Their colours follow the theme.
import type { JSX } from "preact";
import "./pictures.css";

const WINDOW = <rect class="paper" x="30" y="10" width="100" height="70" rx="5" />;

const DRAWINGS = {
  notebook: (
    <>
      {WINDOW}
      <path class="faint" d="M46 20h50M46 26h30M46 65h56" />
      <path d="M38 20h2M38 65h2M46 55h74" />
      <path class="solid" d="M50 47h8v6h-8zm13-4h8v10h-8zm13 2h8v8h-8zm13-7h8v15h-8zm13-6h8v21h-8z" />
    </>
  ),
  network: (
    <>
      <path class="thin" d="M48 25 80 15l32 10-32 11zl32 32 32-32M48 47l32-32 32 32-32-11zl32 10 32-10" />
      {[
        [48, 25],
        [48, 47],
        [80, 15],
        [80, 36],
        [80, 57],
        [112, 25],
        [112, 47],
      ].map(([x, y]) => (
        <circle key={`${x} ${y}`} class={x === 80 ? "solid" : "paper"} cx={x} cy={y} r="6" />
      ))}
    </>
  ),
  editor: (
    <>
      {WINDOW}
      <path class="thin" d="M56 10v62" />
      <path class="faint" d="M37 20h12m-9 7h9m-9 7h7m-10 7h10M80 20h28M70 29h16m14 9h20M70 47h34M64 56h8m-8 9h30" />
      <path d="M64 20h10m18 9h20M76 38h18M78 56h18" />
    </>
  ),
  chart: (
    <>
      {WINDOW}
      <path class="thin" d="M40 18v46h82" />
      <path class="faint" d="M45 20c10 16 22 22 36 24s26 2 38 1" />
      <path d="m45 26 6 14 5-2 7 11 7-1 9 6 9-1 11 4 20 1" />
    </>
  ),
  terminal: (
    <>
      {WINDOW}
      <path class="thin" d="M30 21h100" />
      <path d="m40 30 5 4-5 4m0 18 5 4-5 4m12 0h9" />
      <path class="faint" d="M52 34h40M40 46h68M37 15.5h.1m5 0h.1m5 0h.1" />
    </>
  ),
  box: (
    <>
      <path class="paper" d="m80 9 28 13v28L80 64 52 50V22z" />
      <path class="solid" d="m80 9 28 13-28 13-28-13z" />
      <path d="M80 35v29" />
      <path class="faint" d="m59 36 13 6m-13 2 8 4" />
    </>
  ),
  server: (
    <>
      <path class="thin" d="M52 36h42M52 36c24 0 18-19 42-19M52 36c24 0 18 19 42 19" />
      <circle class="solid" cx="46" cy="36" r="9" />
      {[10, 29, 48].map((y) => (
        <g key={y}>
          <rect class="paper" x="92" y={y} width="34" height="14" rx="3" />
          <path d={`M99 ${y + 7}h.1`} />
          <path class="faint" d={`M106 ${y + 7}h13`} />
        </g>
      ))}
    </>
  ),
};

export type Drawing = keyof typeof DRAWINGS;

export function Picture({ of }: { of: Drawing }): JSX.Element {
  return (
    <svg class={`picture of-${of}`} viewBox="0 0 160 72" aria-hidden="true">
      {DRAWINGS[of]}
    </svg>
  );
}
