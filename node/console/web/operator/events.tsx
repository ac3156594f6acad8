export function Events(_: { id: string }): null {
  return null;
}
