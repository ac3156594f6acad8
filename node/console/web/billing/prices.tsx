export function Prices(_: { id: string }): null {
  return null;
}
