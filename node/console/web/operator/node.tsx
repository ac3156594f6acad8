export function NodePage(_: { id: string }): null {
  return null;
}
