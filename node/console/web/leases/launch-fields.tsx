// The fields of the launch form.
import type { JSX } from "preact";
import { useId } from "preact/hooks";
import { api, body } from "../api/client";
import { useQuery } from "../api/query";
import { PlanChoice } from "../rent/plan";
import { session } from "../session";
import { type Text, t } from "../text";
import { Field } from "../ui/form";
import { type Offers, offerLabel } from "./available";
import { type Draft, type Errors, type LeaseRequest, ofRecipe } from "./order";
import { TenantField } from "./tenant-field";

export interface Form {
  draft: Draft;
  errors: Errors;
  offers: Offers;
  /** The request that was last quoted. */
  order?: LeaseRequest;
  change: (changes: Partial<Draft>) => void;
}

interface InputProps {
  form: Form;
  name: keyof Draft;
  label: Text;
  hint?: string;
  example?: string;
  /** Makes it a text area. */
  rows?: number;
  required?: boolean;
  suggestions?: string[];
}

export function Input({ required, form, name, label, hint, example, rows, suggestions }: InputProps): JSX.Element {
  const [id, error] = [useId(), form.errors[name]];
  const shared = {
    id,
    required,
    value: form.draft[name],
    placeholder: example,
    spellcheck: false,
    autocapitalize: "off",
    autocomplete: "off",
    "aria-invalid": Boolean(error),
    "aria-describedby": `${id}-hint`,
    onInput: (event: { currentTarget: { value: string } }) => form.change({ [name]: event.currentTarget.value }),
  } as const;
  return (
    <div class={rows ? "field wide" : "field"}>
      <label for={id}>{t(label)}</label>
      {rows ? <textarea {...shared} rows={rows} /> : <input {...shared} list={suggestions && `${id}-list`} />}
      {suggestions && (
        <datalist id={`${id}-list`}>
          {suggestions.map((value) => (
            <option key={value} value={value} />
          ))}
        </datalist>
      )}
      <small id={`${id}-hint`} class={error ? "invalid" : "muted"} aria-live="polite">
        {error ? t("{field}: {problem}", { field: t(label), problem: error }) : hint}
      </small>
    </div>
  );
}

function Select({ form, name, label, options }: InputProps & { options: string[][] }): JSX.Element {
  const value = form.draft[name];
  // A link may name a choice that is not on offer; the quote then says so.
  const all = options.some(([known]) => known === value) ? options : [...options, [value, value]];
  return (
    <Field label={t(label)}>
      <select value={value} onChange={(event) => form.change({ [name]: event.currentTarget.value })}>
        {all.map(([value, text]) => (
          <option key={value} value={value}>
            {text}
          </option>
        ))}
      </select>
    </Field>
  );
}

function RecipeField({ form }: { form: Form }): JSX.Element {
  const all = useQuery(null, () => body(api.GET("/v1/recipes"))).data?.recipes ?? [];
  // Those with a health check are for services.
  const recipes = all.filter(({ options }) => !options.health);
  const change = ({ recipe }: Partial<Draft>): void => form.change(ofRecipe(all.find(({ name }) => name === recipe)));
  const options = [["", t("None")], ...recipes.map(({ name }) => [name, name])];
  return <Select form={{ ...form, change }} name="recipe" label="Recipe" options={options} />;
}

export function HardwareFields({ form }: { form: Form }): JSX.Element {
  const models = form.offers.offers.map((offer) => [offer.model, offerLabel(offer, form.offers.currency)]);
  return (
    <>
      {" "}
      <Select form={form} name="model" label="GPU model" options={[...models, ["", t("Any")]]} />
      <Input form={form} name="gpus" label="Number of GPUs" />
      <PlanChoice
        value={form.draft.plan}
        change={(plan) => form.change({ plan })}
        offer={form.offers.offers.find(({ model }) => model === form.draft.model)}
        currency={form.offers.currency}
        order={form.order}
      />
    </>
  );
}

export function ImageField({ form }: { form: Form }): JSX.Element {
  const images = useQuery(null, () => body(api.GET("/v1/images"))).data?.images.map(({ name }) => name);
  return (
    <Input
      form={form}
      name="image"
      label="Image"
      hint={t("A catalog name or a registry reference.")}
      suggestions={images}
    />
  );
}

export function VariableFields({ form }: { form: Form }): JSX.Element {
  const tenant = form.draft.tenant || undefined;
  const secrets = useQuery(tenant, () => body(api.GET("/v1/secrets", { params: { query: { tenant } } }))).data?.secrets;
  return (
    <>
      {" "}
      <Input
        form={form}
        name="secrets"
        label="Secrets"
        hint={t("Names of stored secrets, separated by commas.")}
        suggestions={secrets}
      />
      <Input form={form} name="environment" label="Environment" rows={2} hint={t("Write NAME=VALUE on each line.")} />
    </>
  );
}

/** Offered only where an email could be sent. */
export function NotifyField({ form: { draft, change } }: { form: Form }): JSX.Element | null {
  const profile = useQuery(null, () => body(api.GET("/v1/profile"))).data;
  // Email for a token without a user goes to its tenant's contact.
  if (!profile?.email_enabled || (session.value?.user && !profile.email)) return null;
  return (
    <label class="check">
      <input
        type="checkbox"
        checked={Boolean(draft.notify)}
        onChange={() => change({ notify: draft.notify ? "" : "yes" })}
      />
      {t("Send an email when it ends")}
    </label>
  );
}

export function MainFields({ form }: { form: Form }): JSX.Element {
  const { currency } = form.offers;
  const hint = t("Runs in a shell. Leave it empty for a session that you use through the terminal.");
  return (
    <div class="launch-fields">
      <RecipeField form={form} />
      <ImageField form={form} />
      <HardwareFields form={form} />
      <Input form={form} name="duration" label="Duration" hint={t("Such as 2h, 90min or 1d 12h.")} />
      <Input form={form} name="name" label="Name" hint={t("Optional.")} />
      <Input form={form} name="cap" label="Cost cap" hint={t("Optional, in {currency}.", { currency })} />
      <TenantField value={form.draft.tenant} none={t("Default")} change={(tenant) => form.change({ tenant })} />
      <Input form={form} name="command" label="Command" rows={3} example="python train.py" hint={hint} />
    </div>
  );
}

export function MoreFields({ form }: { form: Form }): JSX.Element {
  const zones = [...new Set(form.offers.offers.flatMap(({ zones }) => zones.map(({ zone }) => zone)))].sort();
  const ranks = [
    ["", t("Every node")],
    ["yes", t("Rank 0, for mpirun")],
  ];
  const hints = {
    nodes: t("Splits the GPUs evenly."),
    checkpoints: t("Replicated to another zone, and restored after a failover."),
    outputs: t("Paths to keep after the lease ends, one on each line."),
  };
  return (
    <div class="launch-fields">
      <Input form={form} name="nodes" label="Nodes" hint={hints.nodes} />
      <Select form={form} name="zone" label="Zone" options={[["", t("Any")], ...zones.map((zone) => [zone, zone])]} />
      <Input form={form} name="checkpoints" label="Checkpoint directory" hint={hints.checkpoints} />
      <VariableFields form={form} />
      <Input form={form} name="outputs" label="Outputs" rows={2} hint={hints.outputs} />
      <Input form={form} name="inputs" label="Inputs" rows={2} hint={t("Write s3://BUCKET/KEY:PATH on each line.")} />
      <Select form={form} name="mpi" label="Command runs on" options={ranks} />
      <Input form={form} name="bitstream" label="Bitstream" hint={t("For FPGAs: a file among the inputs.")} />
    </div>
  );
}
