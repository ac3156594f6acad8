// Labelled inputs, and buttons that open a confirmation dialog.
import type { ComponentChildren, JSX } from "preact";
import { useEffect, useId, useRef, useState } from "preact/hooks";
import { useAction } from "../api/query";
import { t } from "../text";
import { Failure } from "./states";

/** Attributes of an input for names and keys, which a browser must not correct. */
export const PLAIN = { autocomplete: "off", autocapitalize: "off", spellcheck: false } as const;

/** Labels the one input inside it. */
export function Field(props: { label: string; hint?: string; children: ComponentChildren }): JSX.Element {
  return (
    // biome-ignore lint/a11y/noLabelWithoutControl: the control is its child
    <label class="field">
      <span>{props.label}</span>
      {props.children}
      {props.hint && <small class="muted">{props.hint}</small>}
    </label>
  );
}

interface DialogProps {
  /** The text of the button that opens the dialog, and without `confirm` also of the submit button. */
  label: string;
  confirm?: string;
  title: string;
  /** The button's class, such as `primary`, `danger` or `small`. */
  look?: string;
  /** Gets the values of the named inputs. What it returns replaces the form, as a new token does; otherwise the dialog closes. */
  submit?: (value: (name: string) => string) => Promise<JSX.Element | undefined>;
  /** Called when the dialog closes, to cancel a `submit` in progress. */
  closed?: () => void;
  children: ComponentChildren;
}

function Dialog({
  label,
  confirm,
  title,
  look,
  submit,
  children,
  close,
}: DialogProps & { close: () => void }): JSX.Element {
  const [dialog, id, action] = [useRef<HTMLDialogElement>(null), useId(), useAction()];
  const [result, setResult] = useState<JSX.Element>();
  useEffect(() => dialog.current?.showModal(), [dialog]);
  const send = (event: SubmitEvent & { currentTarget: HTMLFormElement }): void => {
    event.preventDefault();
    const values = new FormData(event.currentTarget);
    action.run(async () => {
      const shown = await submit?.((name) => String(values.get(name) ?? ""));
      if (shown) setResult(shown);
      else dialog.current?.close();
    });
  };
  return (
    <dialog ref={dialog} aria-labelledby={id} onClose={close}>
      <form class="stack" onSubmit={send}>
        <h2 id={id}>{title}</h2>
        {result ?? children}
        {action.error && <Failure error={action.error} />}
        <div class="row end">
          <button type="button" onClick={() => dialog.current?.close()}>
            {t(result || !submit ? "Close" : "Cancel")}
          </button>
          {submit && !result && (
            <button type="submit" class={look?.includes("danger") ? "danger" : "primary"} disabled={action.busy}>
              {confirm ?? label}
            </button>
          )}
        </div>
      </form>
    </dialog>
  );
}

export function DialogButton(props: DialogProps): JSX.Element {
  const [open, setOpen] = useState(false);
  const close = (): void => {
    setOpen(false);
    props.closed?.();
  };
  return (
    <>
      <button type="button" class={props.look} aria-haspopup="dialog" onClick={() => setOpen(true)}>
        {props.label}
      </button>
      {open && <Dialog {...props} close={close} />}
    </>
  );
}
