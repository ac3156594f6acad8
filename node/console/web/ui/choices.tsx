// Radio buttons drawn as cards.
import type { ComponentChildren, JSX } from "preact";
import { useId } from "preact/hooks";
import "./choices.css";

export interface Option {
  value: string;
  view: ComponentChildren;
}

interface ChoicesProps {
  label: string;
  /** A further class of the group. */
  look?: string;
  value: string;
  /** Falsy items are skipped. */
  options: (Option | false)[];
  change: (value: string) => void;
  /** Shown below the cards. */
  children?: ComponentChildren;
}

export function Choices({ label, look = "", value, options, change, children }: ChoicesProps): JSX.Element {
  const name = useId();
  return (
    <fieldset class={`choices ${look}`}>
      <legend>{label}</legend>
      <div class="cards">
        {options.map(
          (option) =>
            option && (
              <label key={option.value} class="choice">
                <input
                  type="radio"
                  name={name}
                  checked={option.value === value}
                  onChange={() => change(option.value)}
                />
                {option.view}
              </label>
            ),
        )}
      </div>
      {children}
    </fieldset>
  );
}
