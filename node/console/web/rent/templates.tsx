// What a workspace can start with: the cluster's templates, each on the catalog images that suit it.
import type { JSX } from "preact";
import { api, body, type Schemas } from "../api/client";
import { type Query, useQuery } from "../api/query";
import { link } from "../location";
import { type Text, t } from "../text";
import { Loaded } from "../ui/states";
import { type Drawing, Picture } from "./pictures";

export interface Template {
  id: string;
  title: string;
  about: string;
  picture: Drawing;
  /** The default name of its workspace. */
  name: string;
  /** The value of a request's `templates`. */
  programs: string[];
  image?: string;
}

interface Catalog {
  templates: Schemas["TemplateView"][];
  images: string[];
}

/** The template that asks for an image. Names have no colon, so it cannot collide with one. */
export const OWN_IMAGE = ":image";
/** A template that installs its program needs an image to install it into. */
const BASE_IMAGE = "pytorch";

const FRAMEWORKS = new Map([
  ["pytorch", "PyTorch"],
  ["tensorflow", "TensorFlow"],
]);

/** In the order of the gallery. The operator's own templates follow. */
const BUILT_IN = new Map<string, [about: Text, picture: Drawing]>([
  ["jupyter", ["Notebooks and a terminal in your browser.", "notebook"]],
  ["code-server", ["A full code editor in your browser.", "editor"]],
  ["tensorboard", ["Live charts of your training runs.", "chart"]],
]);

export function useCatalog(): Query<Catalog> {
  return useQuery(null, async () => {
    const [{ images }, { templates }] = await Promise.all([
      body(api.GET("/v1/images")),
      body(api.GET("/v1/templates")),
    ]);
    return { templates, images: images.map(({ name }) => name) };
  });
}

function variants({ name, template }: Schemas["TemplateView"], catalog: string[]): Template[] {
  const wanted = template.default_for?.length ? template.default_for : template.setup ? [BASE_IMAGE] : [];
  const images = wanted.filter((image) => catalog.includes(image));
  const [about, picture] = BUILT_IN.get(name) ?? ["Opens in your browser, behind your sign-in.", "server"];
  const title = template.title || name;
  return (images.length ? images : [undefined]).map((image, index) => {
    const framework = image && (FRAMEWORKS.get(image) ?? image);
    return {
      id: index ? `${name}:${image}` : name,
      title: images.length > 1 ? `${title} + ${framework}` : title,
      about: framework && images.length === 1 ? `${t(about)} ${t("Comes with {framework}.", { framework })}` : t(about),
      picture: index ? "network" : picture,
      name: name === "jupyter" ? "notebook" : name,
      programs: [name],
      image,
    };
  });
}

export function templatesOf({ templates, images }: Catalog): [...Template[], Template] {
  const order = [...BUILT_IN.keys()];
  const rank = ({ name }: Schemas["TemplateView"]): number =>
    order.includes(name) ? order.indexOf(name) : order.length;
  const plain = { name: "workspace", programs: [] };
  return [
    ...templates.toSorted((one, other) => rank(one) - rank(other)).flatMap((one) => variants(one, images)),
    {
      ...plain,
      id: ":shell",
      title: t("Linux shell"),
      about: t("A plain machine for SSH and the terminal."),
      picture: "terminal",
    },
    {
      ...plain,
      id: OWN_IMAGE,
      title: t("Your own image"),
      about: t("Any container image, or one that you saved."),
      picture: "box",
    },
  ];
}

export function TemplateCard({ title, about, picture }: Pick<Template, "title" | "about" | "picture">): JSX.Element {
  return (
    <>
      <Picture of={picture} />
      <strong>{title}</strong>
      <small>{about}</small>
    </>
  );
}

/** Each template leads to the gallery, in which it is chosen. */
export function TemplateLinks(): JSX.Element {
  return (
    <Loaded query={useCatalog()}>
      {(catalog) => (
        <div class="cards in-one-row">
          {templatesOf(catalog).map((template) => (
            <a key={template.id} class="choice" href={link("/rent", { template: template.id })}>
              <TemplateCard {...template} />
            </a>
          ))}
        </div>
      )}
    </Loaded>
  );
}
