export function Lease(_: { id: string }): null {
  return null;
}
