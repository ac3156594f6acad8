export function Audit(_: { id: string }): null {
  return null;
}
