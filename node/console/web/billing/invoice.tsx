export function Invoice(_: { id: string }): null {
  return null;
}
