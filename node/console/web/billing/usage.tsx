export function Usage(_: { id: string }): null {
  return null;
}
