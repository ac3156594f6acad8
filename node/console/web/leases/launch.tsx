export function Launch(_: { id: string }): null {
  return null;
}
