export function Available(_: { id: string }): null {
  return null;
}
