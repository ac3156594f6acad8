// Tabs whose selection is stored in the URL.
import type { ComponentChildren, JSX } from "preact";
import { parameter, setParameters } from "../location";

interface Tab {
  name: string;
  title: string;
  view: ComponentChildren;
  /** It stays mounted while hidden, to keep its connection. */
  keep?: boolean;
}

export function Tabs({ label, tabs: given }: { label: string; tabs: (Tab | false)[] }): JSX.Element {
  const tabs = given.filter((tab) => tab !== false);
  const chosen = Math.max(
    0,
    tabs.findIndex(({ name }) => name === parameter("tab")),
  );
  const move = (event: KeyboardEvent): void => {
    const to = { ArrowLeft: chosen - 1, ArrowRight: (chosen + 1) % tabs.length, Home: 0, End: -1 }[event.key];
    if (to === undefined || event.altKey || event.metaKey) return;
    event.preventDefault();
    const tab = tabs.at(to)?.name;
    setParameters({ tab });
    document.getElementById(`tab-${tab}`)?.focus();
  };
  return (
    <>
      <div class="tabs" role="tablist" aria-label={label} onKeyDown={move}>
        {tabs.map(({ name, title }, index) => (
          <button
            key={name}
            id={`tab-${name}`}
            type="button"
            role="tab"
            aria-selected={index === chosen}
            aria-controls={`panel-${name}`}
            tabIndex={index === chosen ? 0 : -1}
            onClick={() => setParameters({ tab: name })}
          >
            {title}
          </button>
        ))}
      </div>
      {tabs.map(({ name, view, keep }, index) => (
        <div key={name} id={`panel-${name}`} role="tabpanel" aria-labelledby={`tab-${name}`} hidden={index !== chosen}>
          {(keep || index === chosen) && <div class="stack">{view}</div>}
        </div>
      ))}
    </>
  );
}
