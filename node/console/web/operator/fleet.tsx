export function Fleet(_: { id: string }): null {
  return null;
}
