export function Gpu(_: { id: string }): null {
  return null;
}
