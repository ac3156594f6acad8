export function Queue(_: { id: string }): null {
  return null;
}
